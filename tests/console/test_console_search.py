"""Searching messages and sorting lists, in Chromium."""

import json
from urllib.parse import urlencode

import pytest
from confluent_kafka import Producer

from tests.console.page import ENTER
from tests.support.kafka.deployment import deploy

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def expect_matches(page, values):
    page.expect("Finished.", ".search-progress")
    page.wait(lambda: sorted(page.values()) == sorted(values))


def test_search_by_text_header_and_key(page, node, api):
    escaped = json.dumps({"city": "Zürich"})
    api.ok("PUT", "topics/mixed", partitions=3)
    api.publish("mixed", [{"payload": "filler", "key": str(n)} for n in range(3000)])
    api.publish(
        "mixed",
        [
            {"payload": escaped, "key": "a", "headers": {"re&gion": "e u+"}},
            {"payload": "in a header", "key": "b", "headers": {"re&gion": "ZÜRICH"}},
            {"payload": "empty header", "key": "a", "headers": {"re&gion": ""}},
        ],
    )
    page.open(node, "topics/mixed")
    page.fill(text="zürich" + ENTER)
    expect_matches(page, [escaped, "in a header"])
    page.expect("2 found in 3,003 of 3,003 messages")
    page.fill(text="", header="re&gion: e u+" + ENTER)
    expect_matches(page, [escaped])
    page.fill(header="re&gion=" + ENTER)
    expect_matches(page, ["empty header"])
    page.fill(header="re&gion", key="a" + ENTER)
    expect_matches(page, [escaped, "empty header"])
    page.open(node, "topics/mixed/messages?text=filler&from=time:2999-01-01")
    page.expect("No matching messages")


def test_a_search_continues_without_gaps_or_duplicates(page, node, api):
    api.ok("PUT", "topics/paged", partitions=4)
    values = [f"hit {n}" for n in range(120)]
    api.publish("paged", [{"payload": v, "key": v, "headers": {"h": "1"}} for v in values])
    for query in ("text=HIT", "header=h:1&from=-1h"):
        page.open(node, f"topics/paged/messages?{query}")
        for count in (50, 100):
            page.wait(lambda count=count: len(page.values()) == count)
            page.click("Continue")
        expect_matches(page, values)


def test_a_long_search_can_be_stopped_and_pauses_at_its_limit(page, node, api):
    for _ in range(21):
        api.publish("long", ["hay"] * 5000)
    api.publish("long", ["needle"])
    page.open(node, "topics/long")
    page.expect_values(["needle"] + ["hay"] * 49)
    page.script("""
        const original = fetch;
        window.fetch = (url, init) => url.includes("offset%3A3000") && !window.isReleased
          ? new Promise((_, reject) => { init.signal.onabort = reject; }) : original(url, init);
    """)
    page.fill(text="needle" + ENTER)
    page.expect("0 found in 3,000 of 105,001 messages")
    page.click("Stop")
    page.expect("Stopped.")
    page.script("window.isReleased = true")
    page.click("Continue")
    page.expect("Paused at the scan limit.")
    page.expect("0 found in 103,000 of 105,001 messages")
    page.click("Continue")
    expect_matches(page, ["needle"])


def test_lists_sort_across_pages(page, node, api):
    for number in range(1, 56):
        api.publish(f"sorted.{number}", ["x"] * number)
    page.open(node, "topics?q=sorted")
    page.find("a.sort", "Messages").send_keys(ENTER)
    page.wait(lambda: page.texts("td.name")[:2] == ["sorted.55", "sorted.54"])
    assert page.texts("[aria-sort=descending] :focus") == ["Messages"]
    page.click("Next page")
    page.wait(lambda: page.texts("td.name") == [f"sorted.{n}" for n in (5, 4, 3, 2, 1)])
    page.find("[type=search]").send_keys(".1")
    page.wait(lambda: page.texts("td.name")[:1] == ["sorted.19"])

    for number in range(1, 31):
        config = {"topics": [f"sorted.{number}"], "from": "earliest"}
        api.ok("PUT", f"subscriptions/s{number:02}", **config)
    page.click("Subscriptions")
    page.click("Backlog")
    page.wait(lambda: page.texts("td.name")[:2] == ["s30", "s29"])


def test_keys_and_values_fit_a_phone(page, node, api):
    key, value = "customer-0123456789-0123456789", json.dumps({"note": "word " * 15})
    api.publish("phone", [{"key": key, "payload": value}])
    size = {"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": True}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    try:
        page.open(node, "topics/phone")
        page.expect_values([value])
        clipped = """
            return [document.documentElement, ...document.querySelectorAll("td, .scroll")]
              .filter((e) => e.scrollWidth > Math.min(e.clientWidth, 360) || e.matches("td") && e.scrollHeight > e.clientHeight)
              .map((e) => e.className);
        """
        assert page.script(clipped) == []
    finally:
        page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_search_understands_json_escapes_and_unusual_headers(page, tmp_path):
    url = r'{"url":"https:\/\/shop.example","note":"say \"hi\""}'
    records = {
        url: [],
        "repeated": [("tag", b"first"), ("tag", b"second"), ("none", None)],
        "colon": [("ns:name", b"v")],
        "split": [("ns", b"name")],
        "binary": [("raw", b"\xff\xfeinside")],
    }
    with deploy(tmp_path, 1) as sprawl:
        topic, producer = sprawl.topic(), Producer(sprawl.config)
        for value, headers in records.items():
            producer.produce(topic, value, headers=headers)
        assert producer.flush(60) == 0
        for query, values in {
            ("text", "https://shop.example"): [url],
            ("text", 'say "hi"'): [url],
            ("text", "second"): ["repeated"],
            ("text", "inside"): ["binary"],
            ("text", "object"): [],
            ("header", "ns:name"): ["colon", "split"],
            ("header", "ns:name: v"): ["colon"],
            ("header", "tag:second"): ["repeated"],
            ("header", "tag: second"): ["repeated"],
        }.items():
            page.browser.get("about:blank")
            page.open(sprawl.nodes[0], f"topics/{topic}/messages?{urlencode([query])}")
            expect_matches(page, values)
        page.click("repeated")
        page.wait(lambda: page.texts(".message dd")[-3:] == ["first", "second", "null"])


def test_a_search_for_an_empty_header_reads_full_pages(page, node, api):
    api.publish("rare", ["hay"] * 2000 + [{"payload": "needle", "headers": {"x-rare": ""}}])
    page.open(node, "topics/rare/messages?header=x-rare:")
    expect_matches(page, ["needle"])
    assert sum("/messages" in url for url, _ in page.requests()) == 3


def test_a_removed_offset_starts_at_the_oldest_message(page, node, api):
    api.publish("trimmed", ["old", "old", "kept"])
    api.ok("POST", "topics/trimmed:purge", below=[2])
    page.open(node, "topics/trimmed/messages?from=offset:0&text=e")
    expect_matches(page, ["kept"])
    page.fill(text=ENTER)
    page.expect("no longer has that position")
    page.expect_values(["kept"])


def test_clearing_a_search_returns_to_the_newest_messages(page, node, api):
    api.publish("cleared", ["a1", "b", "a2"])
    page.open(node, "topics/cleared")
    page.fill(text="a" + ENTER)
    page.expect_values(["a1", "a2"])
    page.fill(text=ENTER)
    page.expect_values(["a2", "b", "a1"])
    assert page.texts("[name=start] :checked") == ["Newest"]
