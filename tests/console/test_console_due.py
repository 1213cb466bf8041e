"""The console tells due jobs from delayed ones, and skipped jobs from acknowledged ones."""

import pytest

from sprawl.client.sync import Client

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_queues_are_ranked_by_their_due_jobs(page, node):
    with Client(node.url) as client:
        for name, due_count, delayed_count in [("mail", 4, 0), ("trials", 2, 7), ("later", 0, 5)]:
            client.subscriptions().put(name, topics=[name])
            for delay_s in [None] * due_count + [3_600] * delayed_count:
                client.publish(name, "job", delay_s=delay_s)
            # Delayed jobs behind a due one are known only once a pull has reached them.
            client.post(f"/v1/subscriptions/{name}:pull", {"max": 100, "lease_s": 600})

    page.open(node)
    page.expect("Due\n6", ".stats div")
    page.wait(lambda: page.texts("td.name") == ["mail", "trials"])
    page.click("All subscriptions")
    page.wait(lambda: page.texts("td[data-label=Due]")[:3] == ["4", "2", "0"])
    assert page.texts("td[data-label=Backlog]")[:3] == ["4", "9", "5"]
    page.click("trials", "td.name a")
    page.expect("Due\n2", ".stats div")
    page.expect("9 messages")


def test_a_job_that_a_seek_passed_is_shown_as_skipped(page, node):
    with Client(node.url) as client:
        client.subscriptions().put("reports", topics=["reports"])
        receipt = client.publish("reports", "job")
        client.subscriptions().seek("reports", "latest")
    page.open(node, f"messages/{receipt.id}")
    page.expect("Skipped", ".badge.warn")
    page.expect("seek", "td[data-label=Reason]")
