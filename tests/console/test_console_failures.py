"""The path from a failing job or group to its cause, in Chromium."""

import pytest

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_a_dead_letter_shows_its_traceback(page, node, api):
    api.ok("PUT", "subscriptions/mailer", topics=["mail"])
    api.publish("mail", ["job"])
    (job,) = api.ok("POST", "subscriptions/mailer:pull", wait_s=20)["messages"]
    reason = 'KeyError: 1\n\nTraceback:\nFile "<b>app.py", line 3, in send'
    api.ok("POST", "subscriptions/mailer:term", ack_ids=[job["ack_id"]], reason=reason)
    page.wait(lambda: api.ok("GET", "subscriptions/mailer/dead-letters")["messages"])
    page.open(node, "subscriptions/mailer/dead-letters")
    page.click("job")
    page.expect('File "<b>app.py", line 3, in send', ".traceback")
    assert page.texts("td[data-label=Reason]") == ["KeyError: 1"]


def test_a_message_is_cancelled_in_its_row(page, node, api):
    api.ok("PUT", "subscriptions/resizer", topics=["photos"])
    api.publish("photos", ["unwanted"])
    page.open(node, "subscriptions/resizer/messages")
    page.click("Cancel job")
    page.submit()
    page.expect("No unsettled messages")


def test_a_stalled_partition_links_to_its_record(page, node, api):
    api.publish("invoices", ["done", "poison"])
    api.put("/offsets/invoices/billing", json={"offset": 1}).raise_for_status()
    page.open(node, "groups")
    # A stall is reported only after a long wait, so add it to the response.
    page.script("""
        const original = fetch;
        window.fetch = async (url, init) => {
          if (!url.endsWith("consumer-groups/billing")) return original(url, init);
          const group = await (await original(url, init)).json();
          group.partitions[0].stalled_offset = 1;
          return Response.json(group);
        };
    """)
    page.click("billing")
    page.click("Show blocking record", "tr.stalled a")
    page.expect_values(["poison"])


def test_the_header_is_one_row_on_a_phone(page, node):
    size = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    try:
        page.browser.get(node.url)
        page.expect("Last backup")
        assert page.find("aside").size["height"] < 60
        page.click("Menu")
        page.click("Schedules", "aside a")
        page.expect("Schedules", "h1")
        assert page.find("aside").size["height"] < 60
    finally:
        page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_failures_that_became_dead_letters_link_to_them(page, node, api):
    api.ok("PUT", "subscriptions/hopeless", topics=["hopeless"])
    api.publish("hopeless", ["job"] * 25)
    api.dead_letter("hopeless", 25)
    page.open(node, "subscriptions/hopeless")
    page.click("Show dead letters")
    page.expect_values(["job"] * 25)


def test_a_job_can_be_recognized_and_cancelled_in_a_narrow_window(page, node, api):
    path, key = "subscriptions/narrow", "customer-0123456789-0123456789"
    api.ok("PUT", path, topics=["narrow"], retry=[3_600])
    api.publish("narrow", [{"payload": '{"to": "someone@example.com"}' * 5, "key": key}])
    (job,) = api.ok("POST", f"{path}:pull", wait_s=20)["messages"]
    api.ok("POST", f"{path}:nack", ack_ids=[job["ack_id"]], reason="ConnectionRefusedError " * 5)
    with page.width(1024):
        page.open(node, f"{path}/messages")
        page.find("button", "Promote")
        assert page.overflowing() == []
        page.click("Cancel job")
        for text in (job["id"], key, "someone@example.com"):
            page.expect(text, "dialog")


def test_messages_that_a_filter_will_skip_are_not_due(page, node, api):
    api.ok("PUT", "subscriptions/europe", topics=["regions"], filter={"headers": {"region": "eu"}})
    regions = ["eu", "us", "us"] * 4
    api.publish("regions", [{"payload": "job", "headers": {"region": one}} for one in regions])
    page.open(node, "subscriptions/europe")
    page.expect("Due\n4", ".stats div")
    page.expect("≤ 12 messages")
    page.expect("Leased\n0 no consumers", ".stats div")
