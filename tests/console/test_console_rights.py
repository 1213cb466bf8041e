"""A user with limited rights gets the controls that work, and no others, in Chromium."""

import pytest

from tests.console.api import Api
from tests.console.page import ENTER

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def denied_requests(page):
    return [url for url, status in page.requests() if status == 403]


def test_the_creator_of_a_subscription_redrives_its_dead_letters(page, secure_node):
    token = secure_node.create_user("billing", publish=["billing.>"], read=["billing.>"])
    with Api(secure_node, token) as api:
        api.ok("PUT", "subscriptions/invoices", topics=["billing.invoices"])
        api.publish("billing.invoices", ["a", "b"])
        api.dead_letter("invoices", 2)
    page.open_as(secure_node, token, "subscriptions/invoices")
    page.click("Dead letters")
    page.expect_values(["a", "b"])
    assert page.actions() == ["Edit", "Pause", "Seek"]
    page.expect("Deleting this subscription or purging its dead letters needs the grant")
    page.click("a")
    page.click("Redrive message")
    page.submit()
    page.expect_values(["b"])
    page.click("Messages")
    page.click(None, "td a.mono")
    page.expect("a", ".payload pre")
    page.click("Cancel job")
    page.submit()
    page.expect("Cancelled", ".page-header .badge")
    assert denied_requests(page) == []


def test_the_resources_of_another_user_have_no_controls(page, secure_node):
    rights = {"publish": ["shop"], "read": ["shop"]}
    owner, other = (secure_node.create_user(name, **rights) for name in ("owner", "other"))
    partner = secure_node.create_user("partner", **rights, subscriptions=["shared"])
    with Api(secure_node, owner) as api:
        api.ok("PUT", "subscriptions/packing", topics=["shop"])
        api.publish("shop", ["order"])
        api.ok("POST", "consumer-groups/reports/offsets:reset", to="earliest", topic="shop")
        api.ok("PUT", "schedules/nightly", topic="shop", cron="@yearly")
        jobs = [{"topic": "shop", "payload": "job"}]
        api.ok("PUT", "job-batches/import", subscription="packing", jobs=jobs)
    with Api(secure_node, partner) as api:
        api.ok("PUT", "subscriptions/shared", topics=["shop"])
    for token, route, actions in (
        (owner, "groups/reports", ["Reset offsets", "Delete"]),
        (owner, "batches/import", ["Cancel job batch"]),
        (partner, "subscriptions/shared", ["Edit", "Pause", "Seek", "Delete"]),
        (other, "groups/reports", []),
        (other, "batches/import", []),
        (other, "schedules/nightly", []),
        (other, "subscriptions/packing", []),
    ):
        page.open_as(secure_node, token, route)
        page.find(".page-header .badge")
        assert page.actions() == actions, route
    assert page.texts(".tabs a") == ["Backlog", "Settings"]
    page.expect("--subscription packing", ".missing-right")
    for section, right in {"users": "admin", "users/owner": "admin", "capacity": "monitor"}.items():
        page.open(secure_node, section)
        page.expect(f"This page needs the {right} right")
        assert page.texts("main button") == []
    assert denied_requests(page) == []


@pytest.mark.parametrize(
    ("right", "tabs", "actions"),
    [
        ("describe", [], []),
        ("fetch", ["Messages", "Live tail"], []),
        ("read", ["Messages", "Live tail"], []),
        ("publish", ["Publish"], []),
        ("manage", [], ["Edit", "Purge", "Delete"]),
    ],
)
def test_every_page_of_a_topic_works_with_one_right(page, secure_node, admin, right, tabs, actions):
    topic = f"only-{right}"
    admin.publish(topic, ["hello"])
    page.open_as(secure_node, secure_node.create_user(topic, **{right: [topic]}), "topics")
    page.click(topic, "td a")
    page.wait(lambda: page.texts(".tabs a") == [*tabs, "Consumers", "Partitions", "Settings"])
    assert page.actions() == actions
    if "Messages" in tabs:
        page.click("hello")
        page.expect("hello", "pre")
        assert ("Explain" in page.texts(".message a")) == (right == "read")
        page.fill(text="hell" + ENTER)
        page.expect("1 found")
        page.click("Live tail")
        page.expect("Live", ".badge")
    if right == "publish":
        page.fill(value="1")
        page.click("Publish message")
        page.expect("Published to partition 0 at offset 1")
    if right == "manage":
        page.click("Edit")
        page.submit(retention_count="500")
    page.click("Consumers")
    page.expect("No subscription that you may see reads this topic")
    assert ("Create subscription" in page.texts("button")) == (right == "read")
    for tab, text in {"Partitions": "Next offset", "Settings": "Cleanup policy"}.items():
        page.click(tab, ".tabs a")
        page.expect(text)
    for section in page.texts("aside nav a"):
        page.click(section, "aside nav a")
        page.wait(lambda: page.texts("h1") and not page.texts(".loading"))
    assert denied_requests(page) == []


def test_lists_load_within_a_small_request_quota(page, secure_node, admin):
    admin.ok("PUT", "topics/quota", partitions=32)
    admin.publish("quota", [{"payload": "job", "key": str(n)} for n in range(200)])
    for number in range(25):
        admin.ok("PUT", f"subscriptions/quota-{number}", topics=["quota"], **{"from": "earliest"})
    token = secure_node.create_user("slow", read=["quota"], quotas={"requests_per_s": 10})
    page.open_as(secure_node, token, "subscriptions")
    page.wait(lambda: page.texts("td[data-label=Backlog]") == ["200"] * 25)
    assert "Unavailable" not in page.texts("td .badge")
    assert [url for url, _ in page.requests() if "/v1/subscriptions/" in url] == []
    page.open(secure_node, "topics/quota")
    page.expect_values(["job"] * 50)
