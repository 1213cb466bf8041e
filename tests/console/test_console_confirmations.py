"""The console applies only what its user has seen, and applies it once, in Chromium."""

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import ENTER
from tests.support.security.users import Admin, send

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

# The node gets the next request that matches, and the page gets no response to it.
LOSE_RESPONSE = """
    const [original, part] = [fetch, arguments[0]];
    window.fetch = async (url, init) => {
      const response = await original(url, init);
      if (init.method !== "POST" || !url.includes(part)) return response;
      window.fetch = original;
      throw new TypeError("lost");
    };
"""
HOLD_PREVIEWS = """
    const original = fetch;
    const released = new Promise((resolve) => { window.release = resolve; });
    window.fetch = (url, init) =>
      url.includes("dry_run") ? released.then(() => original(url, init)) : original(url, init);
"""
# The responses of a node that has no confirmations.
DROP_CONFIRMATIONS = """
    const original = fetch;
    window.fetch = async (url, init) => {
      const response = await original(url, init);
      if (!url.includes("dry_run")) return response;
      return Response.json({ ...await response.json(), confirmation: undefined });
    };
"""


def add_queue(api, name, count=3):
    api.ok("PUT", f"topics/{name}")
    api.ok("PUT", f"subscriptions/{name}", topics=[name])
    api.publish(name, ["job"] * count)


def stored(api, topic):
    return api.ok("GET", f"topics/{topic}")["messages"]


def double_click(page, label, is_done):
    """Click twice in one place, and let the first action finish in between."""
    point = page.script(
        "arguments[0].scrollIntoView({block: 'center'});"
        "const box = arguments[0].getBoundingClientRect(); return {x: box.x + 9, y: box.y + 9}",
        page.find("button", label),
    )
    for count in (1, 2):
        for kind in ("mousePressed", "mouseReleased"):
            event = {"type": kind, "button": "left", "clickCount": count, **point}
            page.browser.execute_cdp_cmd("Input.dispatchMouseEvent", event)
        page.wait(is_done)


COUNT_CHANGES = """
    const original = fetch;
    window.changes = 0;
    window.fetch = (url, init) => { changes += init.method !== "GET"; return original(url, init); };
"""


def test_an_edit_whose_effects_have_grown_is_confirmed_again(page, node, api):
    add_queue(api, "orders")
    page.open(node, "topics/orders")
    page.click("Edit")
    page.fill(retention_count="1" + ENTER)
    page.expect("deletes 2 unread messages", "dialog")
    api.publish("orders", ["job"] * 200)
    page.click("Save anyway")
    page.expect("202 unread messages of subscription orders now (up to 602", "dialog")
    page.expect("was not applied", "dialog")
    assert stored(api, "orders") == 203
    api.publish("orders", ["job"] * 200)
    page.submit()
    page.wait(lambda: stored(api, "orders") == 1)


def test_a_purge_asks_again_for_a_recreated_topic_and_spares_later_messages(page, node, api):
    add_queue(api, "reused")
    page.open(node, "topics/reused")
    page.click("Purge")
    page.expect("removes 3 messages", "dialog")
    api.delete("/v1/topics/reused").raise_for_status()
    api.publish("reused", ["job"] * 2)
    page.fill(confirm="reused" + ENTER)
    page.expect("recreated", "dialog")
    page.expect("removes 2 messages", "dialog")
    page.script(COUNT_CHANGES)
    page.press(ENTER)
    assert page.script("return changes") == 0
    api.publish("reused", ["job"] * 5)
    page.submit()
    assert stored(api, "reused") == 5


def test_a_seek_waits_for_its_preview(page, node, api):
    add_queue(api, "billing")
    page.open(node, "subscriptions/billing")
    page.click("Seek")
    page.fill(confirm="billing")
    page.choose("start", "Offset")
    page.script(HOLD_PREVIEWS)
    page.fill(offset="2" + ENTER)
    page.expect("Checking the effects", "dialog")
    page.script("release()")
    page.expect("skips 2 unread messages", "dialog")
    assert api.ok("GET", "subscriptions/billing")["backlog"] == 3
    page.submit()
    assert api.ok("GET", "subscriptions/billing")["backlog"] == 1


def test_the_console_compares_the_effects_if_the_node_cannot(page, node, api):
    add_queue(api, "older")
    page.open(node, "subscriptions/older")
    page.script(DROP_CONFIRMATIONS)
    page.click("Delete")
    page.expect("its 3 unread messages", "dialog")
    api.publish("older", ["job"])
    page.fill(confirm="older" + ENTER)
    page.expect("its 4 unread messages", "dialog")
    page.expect("cannot stop these effects from growing", "dialog")
    page.submit()
    assert api.get("/v1/subscriptions/older").status_code == 404


def test_a_double_click_is_one_action(page, node, api):
    add_queue(api, "twice", 1)
    for key in "ab":
        api.ok("PATCH", "subscriptions/twice/keys", key=key, paused=True)
    page.open(node, "subscriptions/twice/keys")
    page.script(COUNT_CHANGES)
    page.find("button", "Reset")
    double_click(page, "Reset", lambda: page.texts("td.name") == ["b"])
    double_click(page, "Pause", lambda: "Resume" in page.actions())
    page.open(node, "topics/twice/publish")
    page.fill(value="1")
    double_click(page, "Publish message", lambda: "at offset 1" in page.text())
    assert page.script("return changes") == 3


def test_a_retry_after_a_lost_response_publishes_once(page, node, api):
    api.ok("PUT", "topics/lost")
    api.ok("PUT", "schedules/lost", topic="lost", cron="0 0 29 2 *")
    page.open(node, "schedules/lost")
    page.script(LOSE_RESPONSE, ":run")
    page.click("Run now")
    page.click("Run now")
    page.expect("may have taken effect", "dialog")
    page.click("Cancel")
    for count in (1, 2):
        page.wait(lambda: not page.texts("dialog"))
        page.click("Run now")
        page.submit()
        assert stored(api, "lost") == count

    page.open(node, "topics/lost/publish")
    page.script(LOSE_RESPONSE, "/messages")
    page.fill(value="1")
    for result in ("may have taken effect", "Already published", "at offset 3"):
        page.click("Publish message")
        page.expect(result)
    assert stored(api, "lost") == 4


def test_an_admin_is_asked_before_taking_over_a_schedule(page, tmp_path):
    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node, Api(node, admin.token) as api:
        token = admin.create(node, "cron", publish=["reports"])
        body = {"topic": "reports", "cron": "0 0 29 2 *"}
        send(node, token, "PUT", "/v1/schedules/daily", body).raise_for_status()
        page.open_as(node, admin.token, "schedules/daily")
        page.click("Edit")
        page.fill(topic="payroll" + ENTER)
        page.expect("Schedule daily passes from cron to you", "dialog")
        assert api.ok("GET", "schedules/daily")["owner"] == "cron"
        page.submit()
        assert api.ok("GET", "schedules/daily")["owner"] == "ops"
