"""The console shows the node's text for the effects of a change, in Chromium."""

import time

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import ENTER, ESCAPE
from tests.support.security.users import Admin, send

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

COUNT_SUBMISSIONS = """
    window.submissions = 0;
    document.querySelector("dialog").addEventListener("submit", () => submissions++);
"""


def add_queue(api, name):
    api.ok("PUT", f"topics/{name}")
    api.ok("PUT", f"subscriptions/{name}", topics=[name])
    api.publish(name, ["job"] * 50)
    api.ok("POST", f"consumer-groups/{name}/offsets:reset", to="offset:10", topic=name)


def expect_effects(page, response):
    texts = [one["text"][0].upper() + one["text"][1:] for one in response["effects"]]
    assert texts
    page.wait(lambda: page.texts("dialog .notice") == texts)


def test_the_effects_of_a_seek_follow_its_form(page, node, api):
    add_queue(api, "billing")
    page.open(node, "subscriptions/billing")
    page.click("Seek")
    page.expect("No unread message is lost", "dialog")
    page.choose("start", "Offset")
    page.fill(offset="20")
    page.expect("The seek skips 20 unread messages of subscription billing", "dialog")
    page.fill(offset="99")
    page.expect("The effects are unknown", "dialog")
    page.choose("start", "End (skip the backlog)")
    expect_effects(
        page, api.ok("POST", "subscriptions/billing:seek?dry_run=true", **{"from": "latest"})
    )
    assert api.ok("GET", "subscriptions/billing")["backlog"] == 50
    page.submit(confirm="billing")
    assert api.ok("GET", "subscriptions/billing")["backlog"] == 0


def test_dialogs_that_delete_show_the_effects_and_change_nothing(page, node, api):
    add_queue(api, "orders")
    api.dead_letter("orders", 2)
    page.wait(lambda: api.ok("GET", "subscriptions/orders")["dead_letter_depth"] == 2)
    api.ok("PUT", "schedules/orders", topic="orders", cron="0 0 29 2 *")
    for route, button, method, path in (
        ("topics/orders", "Purge", "POST", "topics/orders:purge"),
        ("topics/orders", "Delete", "DELETE", "topics/orders"),
        ("groups/orders", "Delete", "DELETE", "consumer-groups/orders"),
        ("subscriptions/orders", "Delete", "DELETE", "subscriptions/orders"),
        ("schedules/orders", "Delete", "DELETE", "schedules/orders"),
        (
            "subscriptions/orders/dead-letters",
            "Purge",
            "POST",
            "subscriptions/orders:purge-dead-letters",
        ),
    ):
        page.browser.get("about:blank")
        page.open(node, route)
        page.click(button)
        expect_effects(page, api.ok(method, f"{path}?dry_run=true"))
        page.press(ESCAPE)
    found = api.ok("GET", "subscriptions/orders")
    assert (found["backlog"], found["dead_letter_depth"]) == (48, 2)


def test_a_new_subscription_says_what_it_skips(page, node, api):
    api.publish("emails", ["job"] * 3)
    page.open(node, "subscriptions")
    page.click("Create subscription")
    page.choose("from", "Next new message")
    page.fill(name="emails", topics="emails" + ENTER)
    page.expect("Subscription emails skips 3 stored messages of topic emails", "dialog")
    assert api.get("/v1/subscriptions/emails").status_code == 404
    page.submit()
    assert api.ok("GET", "subscriptions/emails")["backlog"] == 0


@pytest.mark.parametrize("way", ["field", "button", "double click"])
@pytest.mark.parametrize(
    ("route", "button", "field", "confirmation"),
    [
        ("topics", "Edit", "retention_count", "Save anyway"),
        ("groups", "Reset offsets", "partition", "Reset"),
    ],
)
def test_a_repeated_submission_does_not_confirm_a_loss(
    page, node, api, route, button, field, confirmation, way
):
    name = f"{route}-{way[0]}"
    add_queue(api, name)
    page.open(node, f"{route}/{name}")
    page.click(button)
    page.fill(**{field: "10" if route == "topics" else "0"})
    page.find("button.primary" if way != "field" else f"[name={field}]").send_keys(ENTER)
    target = page.find("button.primary:enabled", confirmation)
    page.script(COUNT_SUBMISSIONS)
    if way == "double click":
        click = "new MouseEvent('click', {detail: 2, bubbles: true, cancelable: true})"
        page.script(f"arguments[0].dispatchEvent({click})", target)
    else:
        page.press(ENTER)
    assert page.script("return submissions") == 0
    target.send_keys(ENTER)
    page.wait(lambda: not page.texts("dialog"))
    assert page.script("return submissions") == 1


def test_enter_does_not_confirm_the_dialog_that_it_has_opened(page, tmp_path):
    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node:
        admin.create(node, "app", publish=["reports"])
        page.open(node, "users/app")
        page.fill(token=admin.token + ENTER)
        page.find("button", "Rotate").send_keys(ENTER)
        page.expect("nothing else stops", "dialog")
        page.script(COUNT_SUBMISSIONS)
        page.press(ENTER)
        assert page.script("return [document.activeElement.name, submissions]") == ["overlap", 0]


def test_a_revocation_names_the_schedules_that_stop(page, tmp_path):
    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node, Api(node, admin.token) as api:
        token = admin.create(node, "cron", publish=["reports"])
        body = {"topic": "reports", "cron": "0 0 29 2 *"}
        send(node, token, "PUT", "/v1/schedules/daily", body).raise_for_status()
        page.open(node, "users/cron")
        page.fill(token=admin.token + ENTER)
        page.click("Edit")
        page.fill(publish=ENTER)
        page.expect("Schedule daily stops publishing to topic reports", "dialog")
        page.press(ESCAPE)
        page.click("Revoke")
        expect_effects(page, api.ok("DELETE", "users/cron?dry_run=true"))
        assert send(node, token).status_code == 200

        page.submit(confirm="cron")
        page.open(node, "schedules/daily")
        page.expect("Failing", ".badge")
        page.click("Edit")
        page.submit()
        page.expect("Active", ".badge")


@pytest.mark.parametrize(
    ("field", "value", "warning"),
    [
        ("partitions", "3", "Changing partitions moves the keys"),
        ("partitioner", "xxh3", "Changing partitioner moves the keys"),
        ("retention_age_s", "1h", "50 unread messages of subscription"),
    ],
)
def test_a_topic_edit_with_a_later_effect_is_confirmed_first(
    page, node, api, field, value, warning
):
    before = api.ok("PUT", f"topics/{field}", partitions=2)["config"]
    api.ok("PUT", f"subscriptions/{field}", topics=[field])
    api.publish(field, [{"payload": "job", "key": str(n)} for n in range(50)])
    page.open(node, f"topics/{field}")
    page.click("Edit")
    if field == "partitioner":
        page.click("More settings", "summary")
        page.choose(field, value)
    else:
        page.fill(**{field: value})
    page.click("Save")
    page.expect(warning, "dialog .notice")
    assert api.ok("GET", f"topics/{field}")["config"] == before


def test_a_seek_back_names_the_leases_retries_and_promotions(page, node, api):
    path = "subscriptions/rewound"
    api.ok("PUT", path, topics=["rewound"], retry=[3_600], lease_s=600)
    api.publish(
        "rewound", ["a", "b", "c", {"payload": "d", "delay_s": 3_600, "idempotency_key": "d"}]
    )
    jobs = api.ok("POST", f"{path}:pull", wait_s=20)["messages"]
    api.ok("POST", f"{path}:nack", ack_ids=[jobs[0]["ack_id"]])
    api.ok("POST", "messages/d:promote")
    page.open(node, path)
    page.click("Seek")
    for text in ("ends 2 leases", "1 failed message", "1 promoted message"):
        page.expect(text, "dialog .notice")


def test_the_preview_of_an_age_limit_does_not_count_downtime(page, tmp_path):
    with Node(tmp_path) as node, Api(node) as api:
        api.ok("PUT", "subscriptions/old", topics=["old"])
        api.publish("old", ["job"] * 500)
        node.stop()
        time.sleep(45)
        node.start()
        page.open(node, "topics/old")
        page.click("Edit")
        page.fill(retention_age_s="45s" + ENTER)
        page.expect("500 unread messages of subscription old within 45", "dialog")
        assert " now" not in page.texts("dialog")[0]
