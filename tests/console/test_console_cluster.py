"""The console on four nodes with authentication, where no node stores every slot."""

import pytest

from sprawl.security.rules import hash_token
from sprawl.testing import Cluster
from tests.console.api import Api
from tests.console.page import ENTER, wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

RIGHTS = {"ops": "admin", "shop": "read=shop.> publish=shop.> subscription=packing"}


@pytest.fixture
def cluster(tmp_path):
    rules, secret = tmp_path / "auth.conf", tmp_path / "secret"
    secret.write_text("console-test-cluster-secret-0123456789")
    rules.write_text(
        "".join(f"token {n} {r} sha256={hash_token(f'sprawl_{n}')}\n" for n, r in RIGHTS.items())
    )
    cluster = Cluster(tmp_path, 4, authFile=rules, clusterSecretFile=secret)
    for number, node in enumerate(cluster.nodes, 1):
        node.settings["nodeId"] = f"n{number}"
    with cluster, Api(cluster.nodes[0], "sprawl_ops") as api:

        def is_balanced():
            found = api.ok("GET", "cluster?load")
            leads = [member["leads"] for member in found["members"]]
            is_moving = found["problems"] or found["reassignment"]["pending_slots"]
            return len(leads) == 4 and min(leads) > 700 and not is_moving

        wait_for(is_balanced)
        for name, topic, count in (("packing", "shop.orders", 200), ("secret", "payroll", 30)):
            api.ok("PUT", f"topics/{topic}", partitions=16)
            api.ok("PUT", f"subscriptions/{name}", topics=[topic])
            api.publish(topic, [{"payload": f"order {n}.", "key": str(n)} for n in range(count)])
        api.dead_letter("packing", 3)
        yield cluster


def sign_in(page, node, route, name):
    page.open(node, route)
    page.script("sessionStorage.clear()")
    page.browser.refresh()
    page.fill(token=f"sprawl_{name}" + ENTER)
    page.find("aside")


def check_activity_on_every_node(cluster):
    for node in cluster.nodes:
        with Api(node, "sprawl_ops") as api:

            def totals(api=api):
                latest = api.activity("count=1").get("", {})
                return latest.get("backlog"), latest.get("dead_letters")

            wait_for(lambda: totals() == ([227], [3]), totals)
            rates = api.activity("scope=topics&name=shop.orders")["shop.orders"]["published_per_s"]
            assert 100 < 5 * sum(rates) < 400
    with Api(cluster.nodes[3], "sprawl_shop") as api:
        assert api.activity("scope=subscriptions").keys() == {"packing"}
        assert "payroll" not in api.activity("scope=topics")
        assert api.activity("scope=topics&name=payroll") == {}
        assert api.get("/v1/activity").status_code == 403


def check_overview(page, cluster):
    sign_in(page, cluster.nodes[3], "", "ops")
    page.wait(lambda: [text.split()[0] for text in page.texts(".stats dd")[:2]] == ["227", "3"])
    assert page.texts("td.name") == ["packing", "secret"]
    page.find("[aria-label=Backlog] canvas")
    cells = page.texts("td[data-label='Process CPU']")
    assert len([text for text in cells if text.endswith("%")]) == 4
    page.click("3", "a.dead-letters")
    page.wait(lambda: len(page.values()) == 3)


def work_with_a_restricted_token(page, cluster):
    sign_in(page, cluster.nodes[2], "", "shop")
    page.wait(lambda: page.texts("td.name") == ["packing"])
    page.open(cluster.nodes[2], "topics/shop.orders/messages?text=order%2019")
    page.expect("11 found in 200 of 200 messages")
    assert "Edit" not in page.texts("button")
    page.click("Consumers")
    page.click("packing")
    page.click("Edit")
    page.fill(topics="shop.orders payroll" + ENTER)
    page.expect("not allowed to read", "dialog")
    page.submit(topics="shop.orders", lease_s="1m")
    page.click("Explain")
    page.click("Cancel job")
    page.submit()
    page.expect("Cancelled", ".badge")
    page.click("Schedules")
    page.click("Create schedule")
    page.submit(name="tick", topic="shop.ticks", every_s="1h")
    page.expect("Next message")
    with Api(cluster.nodes[0], "sprawl_ops") as api:
        assert api.ok("GET", "subscriptions/packing")["config"]["lease_s"] == 60


def restore_a_topic_through_another_node(page, cluster):
    with Api(cluster.nodes[0], "sprawl_ops") as api:
        api.publish("oops", ["back"])
        assert api.delete("/v1/topics/oops").is_success
    sign_in(page, cluster.nodes[3], "topics?deleted=1", "ops")
    page.click("Restore")
    page.submit()
    page.expect_values(["back"])


def check_leader_moves(page, cluster):
    with Api(cluster.nodes[0], "sprawl_ops") as api:
        partitions = api.ok("GET", "topics/payroll")["partitions"]
        led = [one["partition"] for one in partitions if one["leader"] == "n2"]

        def has_moved():
            for partition in led:
                api.post(f"/v1/topics/payroll/messages?partition={partition}", content=b"x")
            return api.post("/v1/cluster:rebalance").json().get("moves")

        wait_for(has_moved)
    sign_in(page, cluster.nodes[3], "", "ops")
    page.click("Forecast, anomalies and leader moves", "summary")
    page.expect("Manual", "td[data-label=Cause]")
    page.expect("above the mean load", "td[data-label=Reason]")


def check_that_a_failed_node_is_reported_once(page, cluster):
    cluster.nodes[3].kill()
    for name in RIGHTS:
        sign_in(page, cluster.nodes[0], "", name)
        for section in ("Overview", "Topics", "Subscriptions", "Groups", "Schedules"):
            page.click(section, "aside a")
            page.wait(lambda: [t.count("n4 is down.") for t in page.texts(".notice")] == [1])
            assert "slots" not in page.texts(".notice")[0]


def test_the_console_on_four_nodes(page, cluster):
    check_activity_on_every_node(cluster)
    check_overview(page, cluster)
    work_with_a_restricted_token(page, cluster)
    restore_a_topic_through_another_node(page, cluster)
    check_leader_moves(page, cluster)
    check_that_a_failed_node_is_reported_once(page, cluster)
