"""Fill a node with topics and a subscription, and check that a restore contains them."""

import httpx

from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.cloud.queries import BUCKET

JOBS = [f"job-{number}" for number in range(10)]


def call(node, method, path, body=None):
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, json=body, timeout=60)
    )
    assert response.is_success, response.text
    return response.json() if response.content else None


def pull(node, count):
    body = {"max": count, "wait_s": 20}
    return call(node, "POST", "/v1/subscriptions/workers:pull", body)["messages"]


def fill(node):
    call(node, "PUT", "/v1/topics/empty", {"partitions": 3})
    store(node, "deleted", "x")
    call(node, "DELETE", "/v1/topics/deleted")
    for job in JOBS:
        store(node, "jobs", job, headers={"Idempotency-Key": job})
    call(node, "PUT", "/v1/subscriptions/workers", {"topics": ["jobs"], "from": "earliest"})
    ack_ids = [pull(node, 1)[0]["ack_id"] for _ in range(4)]
    call(node, "POST", "/v1/subscriptions/workers:ack", {"ack_ids": ack_ids})


def assert_filled(node):
    url = f"{node.url}/v1/topics/jobs/messages"
    repeated = retry_unavailable(
        lambda: httpx.post(url, content=JOBS[0], headers={"Idempotency-Key": JOBS[0]}, timeout=60)
    )
    assert repeated.json()["duplicate"]
    assert payloads(node, "jobs") == JOBS
    assert ask(node, "/v1/topics/empty")["config"]["partitions"] == 3
    assert httpx.get(f"{node.url}/v1/topics/deleted").status_code == 404
    assert [pull(node, 1)[0]["payload"] for _ in JOBS[4:]] == JOBS[4:]


def bucket_options(objects):
    return "--s3-endpoint", f"file://{objects}", "--s3-bucket", BUCKET
