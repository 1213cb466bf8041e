"""The lists and charts of subscriptions while one of three nodes fails, in Chromium."""

import pytest

from sprawl.testing import Cluster
from tests.console.api import Api
from tests.console.page import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

NAMES = [f"queue-{number}" for number in range(10, 22)]


def test_counts_return_after_a_failover_and_the_charts_mark_their_gap(page, tmp_path):
    with Cluster(tmp_path, secure=True) as cluster, Api(cluster.nodes[0], cluster.token) as api:
        node = cluster.nodes[0]
        wait_for(lambda: min(one["leads"] for one in api.ok("GET", "cluster")["members"]) > 1000)
        token = cluster.create_user("team", read=["jobs"], subscriptions=["queue-*"])
        api.ok("PUT", "topics/jobs", partitions=6)
        for name in NAMES:
            api.ok("PUT", f"subscriptions/{name}", topics=["jobs"])
        api.publish("jobs", [{"payload": "job", "key": str(n)} for n in range(25)])
        wait_for(lambda: api.activity("count=3").get("", {}).get("backlog") == [300] * 3)
        assert api.ok("GET", "activity?count=3")["partial_count"] == 0
        page.open_as(node, token, "subscriptions")
        page.wait(lambda: page.texts("td[data-label=Backlog]") == ["25"] * 12)

        cluster.nodes[2].kill()
        page.expect("is down", ".notice")
        api.publish("jobs", ["job"])
        page.wait(lambda: page.texts("td[data-label=Backlog]") == ["26"] * 12)
        assert "Unavailable" not in page.texts("td .badge")
        page.open_as(node, cluster.token)
        page.expect("May be too low", ".legend")

        def unmarked_backlogs():
            found = api.ok("GET", "activity")
            return found["series"][0]["values"]["backlog"][found["partial_count"] :]

        wait_for(lambda: unmarked_backlogs()[-2:] == [312] * 2, unmarked_backlogs)
        assert min(unmarked_backlogs()) >= 300
