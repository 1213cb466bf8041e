"""An open list follows the changes that other clients make, in Chromium."""

import pytest

from tests.console.page import ENTER

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_new_dead_letters_appear(page, node, api):
    api.ok("PUT", "subscriptions/failing", topics=["failing"])
    api.publish("failing", ["a", "b"])
    page.open(node, "subscriptions/failing/dead-letters")
    page.expect("No dead letters")
    api.dead_letter("failing", 2)
    page.expect_values(["a", "b"])


@pytest.mark.parametrize(
    "view", ["messages", "messages?from=earliest", "messages?text=m", "tail"], ids=range(4)
)
def test_removed_messages_disappear(page, node, api, view):
    topic, values = f"shrinking-{len(view)}", [f"m{n}" for n in range(20)]
    api.publish(topic, values)
    page.open(node, f"topics/{topic}/{view}")
    page.wait(lambda: len(page.values()) == 20)
    api.ok("PUT", f"topics/{topic}", retention={"count": 2})
    page.wait(lambda: sorted(page.values()) == values[-2:])
    api.ok("POST", f"topics/{topic}:purge")
    page.expect_values([])


def test_a_page_that_was_removed_entirely_is_replaced(page, node, api):
    values = [f"m{n}" for n in range(60)]
    api.publish("oldest", values)
    page.open(node, "topics/oldest/messages?from=earliest")
    page.expect_values(values[:50])
    api.ok("POST", "topics/oldest:purge", below=[58])
    page.expect_values(values[58:])


def test_the_tail_continues_after_a_quick_deletion_and_restore(page, node, api):
    api.publish("blink", ["before"])
    page.open(node, "topics/blink/tail")
    page.expect("Live", ".badge")
    # Keep the page from noticing the deletion, so that only the tail does.
    page.script("""
        const original = fetch;
        window.fetch = (url, init) => (url.endsWith("topics/blink") && window.isHeld !== false
          ? Promise.resolve(new Response("", {status: 503})) : original(url, init));
    """)
    api.delete("/v1/topics/blink").raise_for_status()
    page.expect("Reconnecting", ".badge")
    api.ok("POST", "topics/blink:undelete")
    page.script("window.isHeld = false")
    api.publish("blink", ["after"])
    page.expect_values(["after", "before"])


def test_a_renamed_restore_lists_the_subscriptions_that_deliver_it(page, node, api):
    for name in ("first", "second"):
        api.ok("PUT", f"subscriptions/{name}", topics=["reused"])
    api.publish("reused", ["old"])
    api.delete("/v1/topics/reused").raise_for_status()
    api.publish("reused", ["new"])
    page.open(node, "topics?deleted=1&q=reused")
    page.click("Restore")
    page.expect("Consumer group offsets do not follow", "dialog .notice")
    page.submit()
    page.expect("reused~restored-", "h1")
    page.click("Consumers")
    page.wait(lambda: page.texts("td.name") == ["first", "second"])


def test_a_draft_survives_a_change_of_tabs(page, node, api):
    api.ok("PUT", "topics/drafted")
    page.open(node, "topics/drafted/publish")
    page.choose("format", "Text")
    page.fill(value="not JSON", key="k")
    page.click("Settings")
    page.click("Publish")
    page.find("[name=key]").send_keys(ENTER)
    page.expect("Published to partition 0")
    (stored,) = api.ok("GET", "topics/drafted/messages")["messages"]
    assert (stored["payload"], stored["key"]) == ("not JSON", "k")


def test_the_error_of_a_pause_ends_when_the_state_changes(page, node, api):
    api.ok("PUT", "subscriptions/toggled", topics=["toggled"])
    page.open(node, "subscriptions/toggled")
    page.script("""
        const original = fetch;
        window.fetch = (url, init) => (url.endsWith(":pause") ? Promise.reject() : original(url, init));
    """)
    page.click("Pause")
    page.expect("The request may have taken effect", "[role=alert]")
    api.ok("POST", "subscriptions/toggled:pause")
    page.find("button", "Resume")
    page.wait(lambda: not page.texts("[role=alert]"))
