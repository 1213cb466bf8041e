"""A job's steps, waits, signals and children on its page, in Chromium."""

import pytest

from tests.support.api.job_history import HistoryQueue
from tests.support.api.job_steps import step

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

MARKUP = "<img src=x onerror=alert(1)>"


def store(api, queue, jobs, *write, **fields):
    job = {"ack_id": jobs[0]["ack_id"], "write": write, **fields}
    return api.ok("POST", f"subscriptions/{queue.name}:steps", jobs=[job])["results"][0]


def expect_timeline(page, *titles):
    page.wait(lambda: page.texts(".timeline strong") == ["Published", *titles])


def test_a_suspended_job_gets_its_signal_from_the_form(page, node, api):
    queue, wait = HistoryQueue(api, "orders", retry=[0]), {"name": "approval", "signal": MARKUP}
    queue.publish("order-17")
    store(api, queue, jobs := queue.pull(), step(MARKUP * 9, 1))
    queue.settle("nack", jobs, reason="timeout")
    store(api, queue, queue.pull(), step("charge", 12), wait=wait, attempt=2)
    page.open(node, "messages/order-17")
    earlier = "Attempt 1 failed", f"Step {MARKUP * 9}", "Step charge", "Wait approval began"
    expect_timeline(page, *earlier)
    page.expect(f"until the signal '{MARKUP}'", ".job .facts")
    assert page.texts("main img") == page.overflowing() == []

    page.click("Send signal")
    assert page.find("[name=name]").get_attribute("value") == MARKUP
    page.fill(value="{")
    page.click(None, "button.primary:enabled")
    page.expect("The value is not JSON", "dialog")
    page.submit(value=f'{{"limit": {2**63 + 1}}}')
    page.expect(f"Signal {MARKUP} arrived", ".timeline")
    (received,) = store(api, queue, jobs := queue.pull(), wait=wait)["entries"]
    assert received["value"] == {"json": {"limit": 2**63 + 1}}

    queue.settle("ack", jobs)
    later = f"Signal {MARKUP} arrived", "Attempt 2 acknowledged", f"Wait approval received {MARKUP}"
    expect_timeline(page, *earlier, *later)
    assert not page.find("button", "Send signal").is_displayed()


def test_children_are_counted_linked_and_cancelled(page, node, api):
    queue = HistoryQueue(api, "research")
    job_id = queue.publish("report")
    store(api, queue, jobs := queue.pull(), step("search", None, job_batch=f"{job_id}.1"))
    members = [{"topic": "research", "payload": "child"}] * 3
    api.ok("PUT", f"job-batches/{job_id}.1", subscription="research", jobs=members)
    store(api, queue, jobs, wait={"name": "search", "signal": "done"})
    queue.settle("ack", queue.pull(max=1))
    page.open(node, "messages/report")
    page.expect(f"{job_id}.1 · 2 pending · 1 succeeded", ".timeline .children")

    page.click("Cancel job")
    page.expect("also cancels any child jobs", "dialog")
    page.expect(f"{job_id}.1 cancels up to 2 pending child jobs", "dialog")
    page.submit()
    page.expect("1 succeeded · 2 cancelled", ".timeline .children")
    page.click(f"{job_id}.1")
    page.expect(f"{job_id}.1", "h1")


def test_a_long_timeline_shows_its_end(page, node, api):
    queue = HistoryQueue(api, "agents")
    queue.publish("agent")
    jobs = queue.pull()
    for first in (0, 700, 1400):
        store(api, queue, jobs, *(step(str(first + one), 1) for one in range(700)))
    page.open(node, "messages/agent")
    page.expect("the last 1,000 of 2,100")
    store(api, queue, jobs, wait={"name": "review", "signal": "approved"})
    page.expect("Wait review began", ".timeline")
    page.click("Send signal")
    assert page.find("[name=name]").get_attribute("value") == "approved"
