"""The console says why a queue is stuck, lists its messages and workers, and promotes a retry."""

import pytest

pytestmark = [pytest.mark.long, pytest.mark.needs("chromium", "chromedriver", "selenium")]


def test_from_the_warning_to_the_worker_that_runs_the_promoted_job(page, node, api):
    path = "subscriptions/billing"
    api.headers["Worker-Name"] = "web-1:4711"
    api.ok("PUT", path, topics=["invoices"], retry=[3_600], lease_s=600)
    api.publish("invoices", [{"key": "acme", "payload": "job"}] * 61)
    (job,) = api.ok("POST", f"{path}:pull", wait_s=20)["messages"]
    api.ok("POST", f"{path}:nack", ack_ids=[job["ack_id"]], reason="<b>card declined</b>")

    page.open(node)
    page.expect("blocks 60 messages with the same key", ".notice.warn")
    page.click("billing", ".notice a")
    page.expect("Retry blocks key", ".badge.warn")
    page.expect("Blocked\n60", ".stats div")
    page.click("Messages")
    page.expect("card declined", "td")
    page.click("Blocked")
    page.wait(lambda: page.texts("td .badge") == ["Blocked"] * 50)
    page.click("Next page")
    page.wait(lambda: page.texts("td .badge") == ["Blocked"] * 10)

    page.click("Show delayed messages")
    page.expect("Last error: <b>card declined</b>", "td")
    page.click("Promote")
    page.expect("No delayed messages")
    assert api.ok("POST", f"{path}:pull", wait_s=20)["messages"][0]["id"] == job["id"]
    page.click("Workers")
    page.wait(lambda: {"web-1:4711", "Busy", job["id"]} <= set(page.texts("td")))
    page.expect("1 consumer", ".stats")
    page.wait(lambda: not page.texts(".notice.warn"))


def test_job_list_shows_payloads_and_retries_all(page, node, api):
    path, payloads = "subscriptions/mailer", ['{"to": "José"}', "<i>second</i>"]
    api.ok("PUT", path, topics=["emails"], retry=[3_600])
    api.publish("emails", payloads)
    jobs = api.ok("POST", f"{path}:pull", wait_s=20)["messages"]
    api.ok("POST", f"{path}:nack", ack_ids=[one["ack_id"] for one in jobs], reason="mailbox full")
    page.open(node, f"{path}/messages")
    page.wait(lambda: page.texts("[data-label=Payload]") == payloads)
    assert page.texts("[data-label=Reason]") == ["Last error: mailbox full"] * 2
    page.click("Retry all")
    page.expect("2 failed messages", "dialog")
    page.submit()
    page.wait(lambda: page.texts("td .badge") == ["Waiting"] * 2)
