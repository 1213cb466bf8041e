"""A history topic is the broker's: publishes are rejected, and patterns skip it."""

import json
import uuid

import httpx
import pytest

from sprawl.limits import HISTORY_RETENTION_S
from tests.support.api.imports import IMPORT, SOURCE, history_record, import_body, record
from tests.support.api.job_history import HistoryQueue


@pytest.fixture
def name():
    return f"shop-{uuid.uuid4().hex}"


def run_job(queue):
    queue.publish("job")
    queue.settle("ack", queue.pull())
    queue.records(1)


def topics_of(http, pattern):
    page = http.get(f"/v1/topics/{pattern}/messages?from=earliest").raise_for_status().json()
    return {one["topic"] for one in page["messages"]}


@pytest.mark.parametrize("stage", ["no topic", "created by a user", "written", "no owner"])
def test_every_write_is_rejected_with_its_cause(http, name, stage):
    queue, topic = HistoryQueue(http, name), f"{name}.history"
    path, message = f"/v1/topics/{topic}", {"topic": topic, "payload": "mine"}
    if stage == "created by a user":
        config = http.put(path, json={"partitions": 2}).json()["config"]
        assert config["retention"]["age_s"] == HISTORY_RETENTION_S
    elif stage != "no topic":
        run_job(queue)
    if stage == "no owner":
        http.delete(f"/v1/subscriptions/{name}").raise_for_status()
    http.put(f"/v1/subscriptions/{name}-other", json={"topics": [name]}).raise_for_status()
    job_batch = {"subscription": f"{name}-other", "jobs": [], "then": message}
    for method, target, body in (
        ("POST", f"{path}/messages", "mine"),
        ("POST", "/publish", message),
        ("PUT", path, {"retention": {"acknowledged": True, "age_s": 0}}),
        ("PUT", f"/v1/schedules/{name}", message | {"every_s": 60}),
        ("PUT", f"/v1/subscriptions/{name}-letters", {"topics": [name], "dead_letter": topic}),
        ("POST", "/v1/transactions", {"messages": [message]}),
        ("PUT", f"/v1/job-batches/{name}", job_batch),
    ):
        response = http.request(method, target, json=body)
        assert response.status_code == 400, (target, response.text)
        assert f"is the job history of subscription {name}" in response.text, target
    if stage in ("no topic", "created by a user"):
        run_job(queue)
    assert [one["id"] for one in queue.records(1)] == ["job"]


def test_the_name_is_free_once_the_history_is_off_and_deleted(http, name):
    run_job(HistoryQueue(http, name))
    http.patch(f"/v1/subscriptions/{name}", json={"history": False}).raise_for_status()
    http.delete(f"/v1/topics/{name}.history").raise_for_status()
    assert http.post(f"/v1/topics/{name}.history/messages", content="mine").status_code == 201


def test_patterns_skip_a_history_but_not_a_topic_that_has_such_a_name(node, http, name):
    mailer, own = f"{name}.mailer", f"{name}.own.history"
    url, accept = f"{node.url}/v1/topics/{name}.>/messages", {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", f"{url}?follow=true", headers=accept, timeout=60) as stream:
        run_job(HistoryQueue(http, mailer))
        http.post(f"/v1/topics/{own}/messages", content="mine").raise_for_status()
        lines = (json.loads(line) for line in stream.iter_lines() if '"topic"' in line)
        assert [next(lines)["topic"] for _ in range(2)] == [mailer, own]
    assert topics_of(http, f"{name}.>") == {mailer, own}
    assert topics_of(http, f"{name}.*.history") == {f"{mailer}.history", own}


def test_a_mirror_is_a_history_until_it_imports_another_message(http, name):
    topic = f"{name}.mailer.history"
    http.put(f"/v1/topics/{topic}", json={"mirror": SOURCE}).raise_for_status()
    records = [history_record(0, f"{name}.mailer", "orders"), record(1)]
    records.append(history_record(2, f"{name}.mailer", "orders"))
    for offset, expected in enumerate((set(), {topic}, {topic})):
        body = import_body(offset, [records[offset]])
        path = f"/v1/topics/{topic}/messages?partition=0"
        http.post(path, content=body, headers=IMPORT).raise_for_status()
        assert topics_of(http, f"{name}.>") == expected
