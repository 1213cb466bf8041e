"""The console follows, resumes, cancels and deletes job batches, in Chromium."""

import pytest

from sprawl.client.sync import Client, JobBatch
from tests.support.api.job_batches import Queue

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_a_held_job_batch_is_resumed_and_then_cancelled(page, node):
    with Client(node.url) as client:
        queue = Queue(client)
        queue.submit([JobBatch(queue.jobs("bad"), id="part"), *queue.jobs("late", delay_s=3600)])
        failed = queue.settle(1, bad="term")["bad"]
        page.open(node, f"messages/{queue.name}")
        page.expect(f"This is the ID of job batch {queue.name}")
        page.open(node, "batches")
        page.click("Held", "button")
        page.click(queue.name)
        page.expect("It waits for 1 dead and 0 lost members")
        page.expect(failed.id, "td")
        page.click("Resume")
        page.submit()
        page.expect("1 of 3 members have not finished")
        page.click("Cancel job batch")
        page.expect("cancels up to 1 pending job", "dialog")
        page.submit()
        page.expect("It was cancelled")
        page.click("Delete")
        page.submit()
        page.expect("No job batches yet")
        assert (page.errors(), queue.final_counts()) == ([], [])
