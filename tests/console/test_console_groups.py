"""The consumer group views, in Chromium."""

import pytest
from confluent_kafka import TopicPartition

from tests.console.page import ENTER
from tests.support.kafka.deployment import deploy, eventually

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_follow_lag_and_delete_a_group(page, tmp_path):
    name = "<b>billing & co"
    with deploy(tmp_path, 1) as sprawl:
        page.open(sprawl.nodes[0], "groups")
        page.expect("No consumer groups yet")
        topic = sprawl.topic()
        sprawl.publish(topic, "abcde")
        sprawl.commit(name, topic, 0, 2)
        member = sprawl.member(name, topic, client_id="invoicer")
        eventually(lambda: len(member.values) == 3, member)
        page.wait(lambda: page.texts("td")[:5] == [name, "Stable", topic, "1", "3"])
        page.click(topic)
        page.click("Consumers")

        page.click(name)
        page.wait(lambda: page.texts("td")[:5] == [topic, "0", "2", "5", "3"])
        assert "invoicer" in page.texts("td")
        assert "Delete" not in page.texts("button")
        member.consumer.commit(asynchronous=False)
        page.wait(lambda: page.texts("td")[2:5] == ["5", "5", "0"])

        member.consumer.close()
        page.click("Delete")
        page.submit(confirm=name)
        page.expect("No consumer groups yet")


def test_from_the_warning_to_a_reset_with_a_preview(page, node, api):
    api.publish("orders", list("abcde"))
    page.open(node)
    page.expect("Healthy", ".page-header .badge")
    page.click("Topics")
    page.wait(lambda: page.texts("[data-label=Disk]") == page.texts("[data-label=Size]") != [])
    api.put("/offsets/orders/shipping", json={"offset": 9}).raise_for_status()
    page.wait(lambda: api.ok("GET", "group-diagnoses")["diagnoses"])
    page.open(node)
    page.expect("Needs attention", ".page-header .badge")
    page.click("shipping", ".notice a")
    page.expect("past the end of partition 0", ".notice.warn")

    page.click("Reset offsets")
    page.click("Preview")
    page.expect("Replays 9", "dialog td")
    page.choose("start", "Offset")
    page.fill(offset="3")
    page.click("Preview")
    page.expect("Replays 6", "dialog td")
    assert api.ok("GET", "consumer-groups/shipping")["partitions"][0]["committed_offset"] == 9
    page.submit()
    page.wait(lambda: page.texts("td")[:5] == ["orders", "0", "3", "5", "2"])


def test_lists_fit_a_phone(page, node, api):
    name = "notifications-for-customers-in-europe-and-africa"
    api.ok("PUT", f"subscriptions/{name}", topics=[name])
    api.publish(name, ["x" * 500])
    api.put(f"/offsets/{name}/{name}", json={"offset": 0}).raise_for_status()
    size = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    script = """return [...document.querySelectorAll("td")]
        .filter((e) => e.getBoundingClientRect().right > 360).map((e) => e.dataset.label)"""
    try:
        for route, label in {
            "groups": "Lag",
            "subscriptions": "Backlog",
            f"groups/{name}": "Lag",
            f"subscriptions/{name}/messages": "Payload",
        }.items():
            page.open(node, route)
            assert page.find(f"td[data-label={label}]").is_displayed()
            assert page.script(script) == []
    finally:
        page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_a_partition_without_a_commit_keeps_its_row_after_a_restart(page, tmp_path):
    with deploy(tmp_path, 1) as sprawl:
        (node,), topic = (
            sprawl.nodes,
            sprawl.topic(partitions=2, prefix="payments.authorized.europe"),
        )
        sprawl.publish(topic, "ab")
        sprawl.publish(topic, "stuk", partition=1)
        member = sprawl.member("stuck", topic, client_id="payments-authorization-service-europe")
        eventually(lambda: len(member.values) == 6, member)
        member.consumer.commit(offsets=[TopicPartition(topic, 0, 2)], asynchronous=False)
        with page.width(1280):
            page.open(node, "groups/stuck")
            page.expect("payments-authorization", "td[data-label=Member]")
            assert page.overflowing() == []
        page.wait(lambda: page.texts("td[data-label=Lag]") == ["0", "4"])

        member.consumer.close()
        node.stop()
        node.start()
        page.browser.refresh()
        # Only the consumer knows whether it starts at the oldest or at the next record.
        page.wait(lambda: page.texts("td[data-label=Lag]") == ["0", "Unknown"])
        assert page.texts("td[data-label='End offset']") == ["2", "4"]
        page.expect("Lag\nUnknown", ".stats div")


def test_a_reset_accepts_an_offset_as_the_page_shows_it(page, node, api):
    api.publish("ledger", ["x"] * 1300)
    api.ok("POST", "consumer-groups/audit/offsets:reset", to="earliest", topic="ledger")
    page.open(node, "groups/audit")
    page.click("Reset offsets")
    page.choose("start", "Offset")
    page.fill(offset="1,235" + ENTER)
    page.expect("Skips 1,235", "dialog td")
    page.submit()
    page.expect("1,235", "td[data-label='Committed offset']")
