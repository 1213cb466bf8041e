"""The page of one job, and the list of jobs by key and state, in Chromium."""

from urllib.parse import quote

import pytest

from sprawl.testing import Node
from tests.console.api import Api
from tests.console.page import ENTER, ESCAPE
from tests.support.api.job_history import HistoryQueue
from tests.support.security.users import Admin

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def narrow_page(page):
    size = {"width": 1024, "height": 900, "deviceScaleFactor": 1, "mobile": False}
    page.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    yield page
    page.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def expect_timeline(page, *titles):
    page.wait(lambda: page.texts(".timeline strong") == ["Published", *titles])


def heartbeat(api, queue, jobs, progress=None):
    path, ack_ids = f"subscriptions/{queue.name}:heartbeat", [jobs[0]["ack_id"]]
    return api.ok("POST", path, ack_ids=ack_ids, progress=[progress])["results"]


def has_cancel_button(page):
    return page.script("""
        return [...document.querySelectorAll("button")]
          .some((e) => e.textContent.trim() === "Cancel job" && e.checkVisibility());
    """)


def test_the_page_follows_a_job_to_its_result(narrow_page, node, api):
    page, job_id = narrow_page, f"doc/7?{MARKUP}"
    queue = HistoryQueue(api, "ocr", retry=[0], lease_s=600)
    message_id = queue.publish(job_id, key=MARKUP)
    page.open(node, "messages")
    page.fill(id=job_id + ENTER)
    page.expect("Waiting", ".page-header .badge")
    assert page.texts("h1") == [job_id]

    queue.settle("nack", queue.pull(), reason=f"ValueError: {MARKUP} {'x' * 300}")
    jobs = queue.pull()
    heartbeat(api, queue, jobs, {"done": 3, "total": 10, "step": MARKUP})
    expect_timeline(page, "Attempt 1 failed", "Attempt 2 is running")
    page.expect("3 of 10", ".job-section")
    page.expect(f'"step":"{MARKUP}"', ".job-section pre")
    page.expect(f"ValueError: {MARKUP}", ".timeline pre")
    page.expect("scanner-1", ".timeline")
    assert float(page.find(".job-section progress").get_attribute("value")) == 0.3
    assert page.overflowing() == []

    queue.settle("ack", jobs, outputs=[{"json": {"text": MARKUP, "size": 2**63 + 1}}])
    expect_timeline(page, "Attempt 1 failed", "Attempt 2 acknowledged")
    page.expect(f'"size": {2**63 + 1}', ".job-section pre")
    page.wait(lambda: not has_cancel_button(page))
    assert not {"Progress", "Last error"} & set(page.texts("h2"))
    assert page.texts("main img") == []
    assert page.overflowing() == []

    page.click(MARKUP, ".job .facts a")
    page.click(message_id)
    page.expect(job_id, "h1")


def test_a_running_job_is_cancelled_by_keyboard(page, node, api):
    queue = HistoryQueue(api, "render", lease_s=600)
    queue.publish("film-1")
    jobs = queue.pull()
    page.open(node, "messages/film-1")
    page.wait(lambda: has_cancel_button(page))
    page.tab_to("Cancel job")
    page.press(ENTER)
    page.expect("Cancel job film-1", "dialog h2")
    page.press(ESCAPE)
    page.wait(lambda: not page.texts("dialog"))
    assert heartbeat(api, queue, jobs) == ["ok"]

    page.press(ENTER)
    page.expect("asks its worker to stop it", "dialog")
    page.expect("A Celery task, an SQS consumer or a webhook request runs to the end", "dialog")
    page.tab_to("Cancel job")
    page.press(ENTER)
    page.expect("Stopping", ".page-header .badge")
    page.wait(lambda: not page.texts("dialog") and not has_cancel_button(page))
    assert heartbeat(api, queue, jobs) == ["cancelled"]
    queue.settle("nack", jobs)
    expect_timeline(page, "Attempt 1 cancelled")


def test_a_dead_task_is_found_by_its_task_id_after_its_message_is_removed(page, node, api):
    api.ok("PUT", "topics/tasks", retention={"acknowledged": True})
    queue, task_id = HistoryQueue(api, "tasks"), "0b9d6a3e-5f1c-4f57-9c1d-7e2a8b4c6d10"
    task = {"payload": "x", "idempotency_key": "k", "headers": {"sprawl-job-id": task_id}}
    api.publish("tasks", [task])
    queue.settle("term", queue.pull(), reason="KeyError: 'user'")
    page.open(node, f"messages/{task_id}")
    page.expect("The topic no longer stores this message")
    expect_timeline(page, "Attempt 1 failed", "Dead-lettered")
    page.expect("KeyError: 'user'", ".job-section pre")
    assert page.texts(".notice.bad") == []


def test_a_job_that_is_acknowledged_with_an_error_is_shown_as_failed(page, node, api):
    queue = HistoryQueue(api, "mail")
    queue.publish("task-1")
    error = {"type": "ValueError", "message": MARKUP}
    queue.settle("ack", queue.pull(), outputs=[{"error": error}])
    page.open(node, "messages/task-1")
    page.expect("Failed", ".page-header .badge.bad")
    expect_timeline(page, "Attempt 1 failed")
    page.expect("Failed", ".deliveries .badge.bad")
    assert page.texts(".job-section pre") == [f"ValueError: {MARKUP}"]
    assert page.texts("main .good, main img") == []

    page.open(node, "subscriptions/mail/messages?state=acknowledged")
    page.expect("Failed", "tbody .badge.bad")


def test_one_of_several_subscriptions_is_chosen_and_gets_a_history(page, node, api):
    for name in ("audit", "thumbnail"):
        api.ok("PUT", f"subscriptions/{name}", topics=["uploads"])
    (receipt,) = api.publish("uploads", ["x"])
    page.open(node, f"messages/{receipt['id']}")
    page.expect("Several subscriptions deliver this message")
    page.click(None, "a[aria-label='Attempts in thumbnail']")
    page.expect("turn on History in the settings of thumbnail")
    page.click("thumbnail", ".job .facts a")
    page.click("Edit")
    page.click("More settings", "summary")
    page.choose("history", "Record each attempt")
    page.submit()
    assert api.ok("GET", "subscriptions/thumbnail")["config"]["history"]

    page.open(node, "messages/no-such-job")
    page.expect("message_not_found")
    assert len(page.texts(".notice.bad")) == 1


def test_jobs_are_listed_by_key_and_state(narrow_page, node, api):
    page, key = narrow_page, "a&b c"
    queue = HistoryQueue(api, "export", lease_s=600, retry=[3_600])
    for job_id, job_key in [("done", key), ("other", "other")]:
        queue.publish(job_id, job_key)
        queue.settle("ack", queue.pull())
    queue.publish("retried", "third")
    queue.settle("nack", queue.pull(), reason="ConnectionError: the server did not respond")
    queue.publish("running", key)
    heartbeat(api, queue, queue.pull(), 0.5)
    queue.records(3)

    def expect_states(*states):
        page.wait(lambda: sorted(page.texts("td .badge")) == list(states))

    page.open(node, "subscriptions/export/messages")
    expect_states("Delayed", "Leased")
    page.expect("50%", "td")
    assert page.overflowing() == []
    page.click("Acknowledged")
    expect_states("Acknowledged", "Acknowledged")
    page.fill(key=key + ENTER)
    page.wait(lambda: page.texts(".publisher-id") == ["done"])
    page.click("All")
    expect_states("Acknowledged", "Leased")
    assert f"key={quote(key)}" in page.browser.current_url
    page.press("jj" + ENTER)
    page.wait(lambda: page.texts("h1") == ["done"])


def test_only_a_consumer_may_cancel(page, tmp_path):
    def open_as(token, job_id):
        page.script("sessionStorage.setItem('sprawl.token', arguments[0])", token)
        page.open(node, f"messages/{job_id}")
        page.browser.refresh()
        page.expect("Waiting", ".page-header .badge")

    admin = Admin(tmp_path)
    with Node(tmp_path, authFile=admin.file) as node, Api(node, admin.token) as api:
        HistoryQueue(api, "mail")
        api.ok("PUT", "subscriptions/all", topics=["mail"], **{"from": "earliest"})
        publisher = admin.create(node, "web", publish=["mail"])
        with Api(node, publisher) as own:
            own.publish("mail", [{"payload": "job", "idempotency_key": "welcome-1"}])
        worker = admin.create(
            node, "worker", read=["mail"], describe=["mail"], subscriptions=["mail"]
        )
        page.open(node)
        open_as(publisher, "welcome-1")
        assert not has_cancel_button(page)
        assert page.texts(".notice") == page.texts(".job a") == []

        open_as(admin.create(node, "reader", read=["mail"]), "welcome-1")
        page.wait(lambda: page.texts("td.name") == ["all", "mail"])
        page.expect("Your token may not see the result")
        assert not has_cancel_button(page)

        open_as(worker, "welcome-1")
        page.wait(lambda: has_cancel_button(page))
        page.click("Cancel job")
        page.wait(lambda: page.texts("dialog option") == ["mail"])
        page.expect("does not deliver", "dialog")
        page.submit()
        page.expect("Cancelled", ".page-header .badge")
        page.wait(lambda: not has_cancel_button(page))
        assert api.ok("GET", "messages/welcome-1:status?subscription=all")["state"] == "waiting"
