"""The console's forms and actions, in Chromium."""

import pytest

from sprawl.testing import Node
from sprawl.util.units import parse_bytes, parse_seconds
from tests.console.api import Api
from tests.console.page import ENTER

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

MARKUP = "<img src=x><b>é</b>"


def call_units(page, function, values):
    """Apply a function of ``units.js`` to each value. An error gives None."""
    script = """
        const [name, values] = arguments;
        return import("./lib/units.js").then((units) => values.map((value) => {
          try { return units[name](value); } catch { return null; }
        }));
    """
    return dict(zip(values, page.script(script, function, list(values)), strict=True))


def test_units_mean_the_same_as_on_the_command_line(page, node):
    page.open(node)
    durations = ["90", "1.5", "300ms", "1.1s", "1h30m", "1H 30M", "7 days", "2 Weeks", "1e3", ".5h"]
    assert call_units(page, "parseDuration", durations) == {d: parse_seconds(d) for d in durations}
    sizes = ["4096", "100MB", "1.5 GiB", "512Mi", "1.1 kb", "10 bytes", "1_000", "1e6", "8 PiB"]
    assert call_units(page, "parseSize", sizes) == {size: parse_bytes(size) for size in sizes}
    cases = {
        "parseDuration": {"1 hour, 30 minutes": 5400}
        | dict.fromkeys(["1M", "-5s", "1,5h", "1h30", "3 months", "1:30", "h"]),
        "parseSize": dict.fromkeys(["1,5 GB", "1.000", "0.1 B", "5 Mbit", "-1", "GB"]),
        "parseCount": {"1,000": 1000, "1 000 000": 10**6, "1.5k": 1500}
        | dict.fromkeys(["1.000", "1,5", "2.5", "ten", "-1"]),
        "parseRate": {"10": 10, "0.5/s": 0.5, "600/min": 10, "1,800 messages per hour": 0.5}
        | dict.fromkeys(["10/month", "1,5/s", "fast"]),
        "formatDuration": {0.25: "250ms", 90: "1m 30s", 86_400.5: "1d 0.5s", 0: "0s"},
        "formatSize": {10 << 20: "10 MiB", 10**9: "1 GB", 3 << 29: "1.5 GiB", 1001: "1001 B"},
        "formatRate": {10: "10/s", 0.5: "30/min", 100 / 3600: "100/h"},
    }
    for function, expected in cases.items():
        assert call_units(page, function, expected) == expected


def test_a_topic_form_shows_each_error_beside_its_field(page, node, api):
    api.ok("PUT", "topics/taken", partitions=2)
    page.open(node, "topics")
    page.click("Create topic")
    page.press(ENTER)
    page.expect_field_error("name", "Name is required")
    page.fill(name=MARKUP + ENTER)
    page.expect_field_error("name", f"“{MARKUP}” is not a name")
    page.fill(name="taken", retention_age_s="1M" + ENTER)
    page.expect_field_error("retention_age_s", "ambiguous")
    page.fill(retention_age_s="forever", partitions="5" + ENTER)
    page.expect_field_error("name", "already exists")
    page.click("More settings", "summary")
    page.fill(name="fresh", max_message_bytes="1 GB")
    page.click("More settings", "summary")
    page.click("Create topic")
    page.expect_field_error("max_message_bytes", "Maximum message size must be")
    page.choose("cleanup_policy", "Keep each key's latest value")
    page.submit(max_message_bytes="64KiB", tombstone_retention_s="2 days")
    config = api.ok("GET", "topics/fresh")["config"]
    assert (config["partitions"], config["cleanup_policy"]) == (5, "compact")
    assert (config["max_message_bytes"], config["tombstone_retention_s"]) == (65_536, 172_800)
    assert len(api.ok("GET", "topics/taken")["partitions"]) == 2
    page.click("Edit")
    page.fill(partitions="2" + ENTER)
    page.expect_field_error("partitions", "partitions")
    unlabeled = (
        "return [...document.querySelectorAll('input, select')].filter(e => !e.labels.length)"
    )
    assert page.script(unlabeled) == []


def test_editing_a_subscription_keeps_its_other_settings_and_position(page, node, api):
    path = "subscriptions/edited"
    api.publish("work", ["a", "b"])
    page.open(node, "topics/work/consumers")
    page.click("Create subscription")
    page.fill(name="edited", retry="1s 5s" + ENTER)
    page.expect_field_error("retry", "commas")
    page.submit(retry="500ms, 1m 30s", lease_s="2 min", max_attempts="unlimited")
    created = api.ok("GET", path)
    config = created["config"]
    assert (config["topics"], config["retry"], config["lease_s"]) == (["work"], [0.5, 90], 120)
    assert (config["max_attempts"], created["backlog"]) == (0, 2)
    api.dead_letter("edited", 1)

    page.click("Edit")
    config |= {"filter": {"headers": {"a:b": " x\ny"}}, "max_rate": 1 / 3, "hold_retention": True}
    api.ok("PUT", f"{path}?replace=true", **config)
    page.fill(lease_s="1000 days" + ENTER)
    page.expect_field_error("lease_s", "Lease must be a number between")
    page.fill(lease_s="45s", topics="work, a..b" + ENTER)
    page.expect_field_error("topics", "a..b")
    page.submit(topics="work, more.*")
    edited = api.ok("GET", path)
    assert edited["config"] == config | {"lease_s": 45, "topics": ["work", "more.*"]}
    assert edited["partitions"][0]["cursor"] >= 1
    page.click("Settings")
    page.expect("20/min", "dd")

    page.click("Subscriptions")
    page.click("Create subscription")
    page.fill(name="edited", topics="work" + ENTER)
    page.expect_field_error("name", "already exists")


def test_edit_fair_delivery(page, node, api):
    path = "subscriptions/tenants"
    before = api.ok("PUT", path, topics=["work"], order="none")["config"]
    page.open(node, path)
    page.click("Edit")
    page.click("More settings", "summary")
    page.submit(max_in_flight_per_key="3", max_rate_per_key="30/min")
    limits = {"max_in_flight_per_key": 3, "max_rate_per_key": 0.5}
    assert api.ok("GET", path)["config"] == before | {"fair": True} | limits
    page.click("Settings")
    page.expect("Keys take turns", "dd")


def test_a_new_subscription_has_the_order_that_its_form_shows(page, node, api):
    page.open(node, "subscriptions")
    page.click("Create subscription")
    page.click("More settings", "summary")
    page.fill(name="ordered", topics="work", max_in_flight_per_key="3")
    page.click(None, "button.primary:enabled")
    page.expect("set order to none")
    page.submit(max_in_flight_per_key="", max_rate_per_key="2/s")
    assert api.ok("GET", "subscriptions/ordered")["config"]["order"] == "key"


def test_edit_webhook_concurrency(page, tmp_path):
    with Node(tmp_path, pushAllow="127.0.0.1") as node, Api(node) as api:
        path = "subscriptions/hook"
        api.ok("PUT", path, topics=["work"], push={"url": node.url})
        page.open(node, path)
        page.click("Edit")
        page.click("More settings", "summary")
        page.fill(push_concurrency="513" + ENTER)
        page.expect_field_error("push_concurrency", "512")
        page.submit(push_concurrency="64")
        assert api.ok("GET", path)["config"]["push"]["concurrency"] == 64


def test_create_edit_and_delete_a_schedule(page, node, api):
    value = f'{{ "id": 9007199254740993, "json": 1.10, "note": "{MARKUP}" }}'
    page.open(node, "schedules")
    page.click("Create schedule")
    page.choose("format", "JSON")
    page.fill(name="report", topic="reports", value="{", every_s="every 2 hours" + ENTER)
    page.expect_field_error("value", "not valid JSON")
    page.submit(value=value, key=" k ")
    page.expect(value, "dd")
    assert api.ok("GET", "schedules/report")["every_s"] == 7200

    page.click("Edit")
    page.choose("repeat", "By cron expression")
    page.fill(cron="61 * * * *" + ENTER)
    page.expect_field_error("cron", "61")
    page.fill(cron="0 9 * * mon-fri", timezone="Mars/Olympus" + ENTER)
    page.expect_field_error("timezone", "Mars/Olympus")
    page.submit(timezone="europe/berlin")
    response = api.get("/v1/schedules/report")
    assert value in response.text
    stored = response.json()
    assert (stored["timezone"], stored["key"], "every_s" in stored) == (
        "Europe/Berlin",
        " k ",
        False,
    )
    assert page.texts("main img, main b") == []

    page.click("Pause")
    page.expect("Paused", ".badge")
    page.click("Run now")
    page.submit()
    page.expect("Published job", ".notice")
    assert api.ok("GET", "topics/reports")["messages"] == 1
    page.click("Resume")
    page.expect("Active", ".badge")

    page.click("Schedules")
    page.expect("0 9 * * mon-fri (Europe/Berlin)", "td")
    page.click("Create schedule")
    page.fill(name="report", topic="other", every_s="5m" + ENTER)
    page.expect_field_error("name", "already exists")
    page.click("Cancel")
    page.click("report")
    page.click("Delete")
    page.submit(confirm="report")
    page.expect("No schedules yet")


def test_restore_a_deleted_topic_also_if_its_name_is_in_use(page, node, api):
    for value in ("first", "second"):
        api.publish("gone", [value])
        assert api.delete("/v1/topics/gone").is_success
    page.open(node, "topics/gone")
    page.click("Look in deleted topics")
    page.wait(lambda: page.texts("td.name") == ["gone", "gone"])
    page.click("Restore")
    page.submit()
    page.expect_values(["first"])
    page.click("Topics")
    page.click("Deleted")
    page.click("Restore")
    page.expect("Another topic has this name", "dialog")
    page.submit()
    page.expect("gone~restored-", "h1")
    page.expect_values(["second"])


def test_cancel_a_job(page, node, api):
    for name in ("resize", "scan", "tag"):
        api.ok("PUT", f"subscriptions/{name}", topics=["images"])
    (receipt,) = api.publish("images", ["cat.png"])
    page.open(node, f"messages/{receipt['id']}")
    page.click("Cancel job")
    page.expect("Subscription scan does not deliver", "dialog")
    page.choose("subscription", "resize")
    # The button moves when the preview shrinks.
    page.wait(lambda: "".join(page.texts("dialog")).count("does not deliver") == 1)
    page.submit()
    page.wait(lambda: page.texts("td .badge") == ["Cancelled", "Waiting", "Waiting"])
    assert api.ok("POST", "subscriptions/resize:pull")["messages"] == []

    # Hold back the page's view, so that a consumer finishes the job first.
    page.script("""
        const original = fetch;
        window.fetch = (url, init) => url.includes(":explain") ? new Promise(() => {}) : original(url, init);
    """)
    page.click("Cancel job")
    (job,) = api.ok("POST", "subscriptions/scan:pull")["messages"]
    api.ok("POST", "subscriptions/scan:ack", ack_ids=[job["ack_id"]])
    page.wait(lambda: "Checking the effects" not in page.text())
    page.click("Cancel job")
    page.expect("Too late for scan: it is already finished", "dialog")
    assert api.ok("POST", "subscriptions/tag:pull")["messages"] == []


def test_retention_that_deletes_waiting_jobs_needs_a_confirmation(page, node, api):
    api.ok("PUT", "topics/reminders")
    api.ok("PUT", "subscriptions/reminders", topics=["reminders"])
    api.publish("reminders", ["job"])
    page.open(node, "topics/reminders")
    page.click("Edit")
    for minutes in (20, 10):
        page.fill(retention_age_s=f"{minutes}m" + ENTER)
        page.expect(f"age of {minutes}m deletes 1 unread message", "dialog .notice")
        assert not api.ok("GET", "topics/reminders")["config"]["retention"]["age_s"]
    page.expect("Save anyway", "dialog button")
    page.submit()
    assert api.ok("GET", "topics/reminders")["config"]["retention"]["age_s"] == 600


def test_a_filter_that_discards_waiting_jobs_needs_a_confirmation(page, node, api):
    path = "subscriptions/narrowed"
    api.ok("PUT", path, topics=["narrowed"])
    api.publish("narrowed", [{"payload": "job"}])
    page.open(node, path)
    page.click("Edit")
    page.click("More settings", "summary")
    page.fill(filter_headers="tenant: 7", max_attempts="3" + ENTER)
    page.expect("Save anyway", "dialog button")
    assert api.ok("GET", path)["config"]["filter"] == {"headers": {}}
    page.submit()
    assert api.ok("GET", path)["config"]["filter"] == {"headers": {"tenant": "7"}}
