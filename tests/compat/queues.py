"""Write and check the state that 0.4.0 added: progress pages, fair queues and Celery's tasks.

The jobs' idempotency keys are in window indexes or checkpoints. Everything that waits is due after
``DEADLINE_S``.
"""

from contextlib import closing

from kombu import Connection

import sprawl.celery  # noqa: F401 - registers the URL scheme
from tests.compat.cases import DEADLINE_S, assert_nothing_is_due, call, pull, settle
from tests.compat.deployment import assert_matches
from tests.support.polling import until

_TOPIC, _NAME = "tenants", "fair"
_PATH = f"/v1/subscriptions/{_NAME}"
# More than a progress record holds without pages.
_RETRIED = [f"retried-{number}" for number in range(300)]
_BLOCKED = [f"blocked-{number}" for number in range(20)]

CELERY_PRODUCER = f"""
import sys
from celery import Celery
import sprawl.celery

with Celery(broker=sys.argv[1].replace("http", "sprawl")) as app:
    app.send_task("waiting")
    app.send_task("prioritized", priority=5)
    app.send_task("countdown", countdown={DEADLINE_S})
"""
"""A program that the release runs, with a node's URL."""


def _publish(node, job, key, **headers):
    headers |= {"Idempotency-Key": job, "Sprawl-Key": key}
    return call(node, "POST", f"/v1/topics/{_TOPIC}/messages", content=job, headers=headers)


def _settle(node, verb, count):
    """Lease and settle ``count`` jobs, and return their attempts by payload."""
    messages = pull(node, count, _NAME)
    settle(node, _NAME, verb, messages)
    return {message["payload"]: message["attempt"] for message in messages}


def _assert_backlog_waits(node, count):
    assert_nothing_is_due(node, _NAME)
    until(lambda: call(node, "GET", _PATH)["backlog"] == count)


def _assert_celery_tasks(node, names):
    with (
        Connection(node.url.replace("http", "sprawl")) as connection,
        closing(connection.SimpleQueue("celery")) as queue,
    ):
        received = []
        for _ in names:
            message = queue.get(timeout=60)
            received.append(message.headers["task"])
            message.ack()
    assert sorted(received) == sorted(names)


def write(node):
    """Store the state and return what the checks expect."""
    call(node, "PUT", f"/v1/topics/{_TOPIC}", {"dedup_window_s": DEADLINE_S})
    call(node, "PUT", _PATH, {"topics": [_TOPIC], "fair": True, "retry": [DEADLINE_S]})
    ids = [_publish(node, job, job)["id"] for job in _RETRIED]
    _settle(node, "nack", len(_RETRIED))
    for job, key in zip(_BLOCKED, _RETRIED, strict=False):
        _publish(node, job, key)
        _publish(node, f"acked-after-{job}", job)
    _settle(node, "ack", len(_BLOCKED))
    promoted = _publish(node, "promoted", "promoted", **{"Sprawl-Delay": str(10 * DEADLINE_S)})
    assert call(node, "POST", f"/v1/messages/{promoted['id']}:promote", {})["promoted"]
    call(node, "POST", "/store/tiers", {"topic": _TOPIC, "tier": "disk"})
    return {"ids": ids, "config": call(node, "GET", _PATH)["config"]}


def check_pending(node, expected):
    """Check the jobs and tasks before their deadlines."""
    assert_matches(call(node, "GET", _PATH)["config"], expected["config"], _PATH)
    assert _settle(node, "ack", 1) == {"promoted": 1}
    _assert_backlog_waits(node, len(_RETRIED) + len(_BLOCKED))
    _assert_celery_tasks(node, ["waiting", "prioritized"])


def check_idempotency_keys(node, expected):
    for job, message_id in list(zip(_RETRIED, expected["ids"], strict=True))[::50]:
        receipt = _publish(node, job, job)
        assert (receipt["id"], receipt["duplicate"]) == (message_id, True)


def check_due(node):
    """Check the jobs and tasks after their deadlines."""
    assert _settle(node, "ack", len(_RETRIED) + 1) == dict.fromkeys(_RETRIED, 2) | {"promoted": 1}
    assert _settle(node, "ack", len(_BLOCKED)) == dict.fromkeys(_BLOCKED, 1)
    _assert_backlog_waits(node, 0)
    _assert_celery_tasks(node, ["waiting", "prioritized", "countdown"])
