"""The failures of tasks, and their names in lists of jobs and dead letters, in Chromium."""

import pytest

from tests.support.api.task_queue import TaskQueue
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]

MARKUP = "<img src=x onerror=alert(1)>"


def test_the_page_leads_from_a_failure_to_its_jobs(page, node, api):
    queue = TaskQueue(api, "shop.default")
    page.open(node, "failures?subscription=shop.default")
    page.expect("No recorded failures")
    ids = queue.fail("charge", *(f"Declined: order {at} {MARKUP} {'x' * 300}" for at in range(3)))
    queue.fail(MARKUP, "Broken")
    until(lambda: len(queue.report()["tasks"]) == 2)
    page.click("Refresh")
    page.wait(lambda: page.texts(".task-failures h2 a") == ["charge", MARKUP])
    page.expect("3 failures in shop.default")
    page.expect(f"Declined: order 2 {MARKUP}", ".task-failures td")
    assert page.texts("main img") == []
    for pixels in (1024, 390):
        with page.width(pixels):
            assert page.overflowing() == []

    page.click(ids[-1])
    page.expect("charge", ".job .facts")
    page.browser.back()
    page.click(MARKUP)
    page.wait(lambda: page.texts(".task-failures h2 a") == [MARKUP])
    page.click("Jobs")
    page.wait(lambda: page.texts(".task-name") == [MARKUP])
    page.click("Show all tasks")
    page.wait(lambda: len(page.texts(".task-name")) == 4)

    api.ok("PUT", "topics/shop.default.history", retention={"age_s": 1})
    until(lambda: not queue.report()["complete"])
    page.press("gf")
    page.expect("The report is incomplete: the history of subscription shop.default")


def test_a_redrive_and_a_purge_cover_only_the_chosen_task(page, node, api):
    queue = TaskQueue(api, "shop.letters")
    for task in ("charge", "resize", "mail"):
        queue.fail(task, "Broken", verb="term")

    def tasks():
        letters = api.get("/v1/subscriptions/shop.letters/dead-letters").json()["messages"]
        return [one["headers"]["sprawl-task"] for one in letters]

    until(lambda: len(tasks()) == 3)
    page.open(node, "subscriptions/shop.letters/dead-letters")
    page.click("charge")
    page.wait(lambda: page.texts("td[data-label=Task]") == ["charge"])
    page.click("Redrive")
    page.expect("the dead letters of the task charge", "dialog")
    page.submit()
    until(lambda: tasks() == ["resize", "mail"])

    page.click("Show all tasks")
    page.click("mail")
    page.wait(lambda: page.texts("td[data-label=Task]") == ["mail"])
    page.click("Purge")
    page.expect("the dead letters of the task mail", "dialog")
    page.submit(confirm="shop.letters")
    until(lambda: tasks() == ["resize"])
