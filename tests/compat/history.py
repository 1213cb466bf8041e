"""Write and check the job history of 0.7.0, through the status of each job.

The subscription ``ocr`` removes its finished jobs, so only their history remains. The records of
``stalled`` are still in its progress, because a hook keeps the release from storing them.
"""

from tests.compat.cases import call, enqueue, pull, settle
from tests.compat.deployment import assert_matches
from tests.support.polling import until

# The result of each attempt of a job, or the verb and the reason of its failure.
_ATTEMPTS = {
    "json": [{"json": {"words": 312, "language": "é"}}],
    "bytes": [{"base64": "/wA="}],
    "no-result": [None],
    "retried": [("nack", "scanner is busy"), {"json": 7}],
    "exhausted": [("nack", "no toner"), ("nack", "no paper")],
    "rejected": [("term", "not an image")],
    "named-by-header": [{"json": "task"}],
}
_STATUS_FIELDS = ("id", "publisher_id", "topic", "key", "state", "attempts", "error", "result")


def status(node, job_id):
    return call(node, "GET", f"/v1/messages/{job_id}:status")


def _run(node, name, job_id, attempts):
    """Publish a job, end each of its attempts, and return the id of its receipt."""
    ids = {"idempotency_key": job_id}
    if job_id.endswith("header"):
        ids = {"idempotency_key": f"key-of-{job_id}", "headers": {"sprawl-job-id": job_id}}
    message_id = enqueue(node, name, "page", key=job_id, **ids)
    for attempt in attempts:
        messages = pull(node, 1, name)
        if isinstance(attempt, tuple):
            settle(node, name, attempt[0], messages, reason=attempt[1])
        else:
            settle(node, name, "ack", messages, outputs=[attempt])
    return message_id


def _outcomes(attempts):
    """Return the outcome and the error of each record that these attempts leave."""
    *failed, last = attempts
    if isinstance(last, tuple):
        return [*(("failed", reason) for _, reason in attempts), ("dead", last[1])]
    return [*(("failed", reason) for _, reason in failed), ("acknowledged", None)]


def _until_recorded(node, job_id, attempts):
    """Wait until a job's status has the history and the result of its attempts, and return it."""

    def complete_status():
        found = status(node, job_id)
        outcomes = [(one["outcome"], one["error"]) for one in found["history"]]
        return outcomes == _outcomes(attempts) and found

    found, last = until(complete_status, lambda: status(node, job_id)), attempts[-1]
    ending = ("dead_lettered", None) if isinstance(last, tuple) else ("acknowledged", last)
    assert (found["state"], found["result"]) == ending, job_id
    return found


def write(node):
    """Store the state and return what ``check`` expects."""
    call(node, "PUT", "/v1/topics/ocr", {"partitions": 4, "retention": {"acknowledged": True}})
    call(node, "PUT", "/v1/topics/stalled", {"partitions": 4})
    ids = {}
    for name in ("ocr", "stalled"):
        config = {"topics": [name], "history": True, "retry": [0], "max_attempts": 2}
        call(node, "PUT", f"/v1/subscriptions/{name}", config)
        for job, attempts in _ATTEMPTS.items():
            ids[f"{name}-{job}"] = _run(node, name, f"{name}-{job}", attempts)
    statuses = {}
    for job, attempts in _ATTEMPTS.items():
        found = _until_recorded(node, f"ocr-{job}", attempts)
        statuses[f"ocr-{job}"] = {field: found[field] for field in (*_STATUS_FIELDS, "history")}
    until(lambda: call(node, "GET", "/v1/subscriptions/stalled")["backlog"] == 0)
    topics = call(node, "GET", "/v1/topics")["topics"]
    assert "stalled.history" not in [topic["name"] for topic in topics]
    return {"ids": ids, "statuses": statuses}


def check(node, expected):
    """Find each job by its publisher's id and by the id of its receipt."""
    for publisher_id, message_id in expected["ids"].items():
        attempts = _ATTEMPTS[publisher_id.partition("-")[2]]
        served = expected["statuses"].get(publisher_id, {})
        for job_id in (publisher_id, message_id):
            found = _until_recorded(node, job_id, attempts)
            ids = {"id": message_id, "publisher_id": publisher_id}
            assert_matches(found, served | ids, job_id)


def check_continues(node):
    """Check that the subscriptions record new jobs, and run no finished one again."""
    for name in ("ocr", "stalled"):
        attempts = _ATTEMPTS["retried"]
        _until_recorded(node, _run(node, name, f"{name}-new", attempts), attempts)
        path = f"/v1/subscriptions/{name}"
        until(lambda path=path: call(node, "GET", path)["backlog"] == 0)
        assert call(node, "GET", path)["history_dropped"] == 0
