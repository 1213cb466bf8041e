"""Tasks share the space that a broker frees after its reserve has filled."""

import time
from unittest.mock import Mock

import pytest
from celery.exceptions import Retry
from kombu.exceptions import OperationalError

from sprawl.celery import _publisher, _retries, _worker
from sprawl.errors import StorageFull, Unavailable


@pytest.fixture
def publisher(monkeypatch):
    monkeypatch.setattr(_worker, "current_task_id", lambda: "id")
    monkeypatch.setattr(_worker, "current_task_property", lambda _: None)
    monkeypatch.setattr(_publisher.Publisher, "_fail_fast_until_s", 0)
    session = Mock(outage_wait_s=0, priority_steps=(0,))
    return _publisher.Publisher(session, Mock())


def publish(publisher, routing_key, **headers):
    envelope = {"body": "", "headers": headers, "properties": {"correlation_id": "id"}}
    publisher.publish(envelope, "", routing_key)


def test_a_process_yields_to_the_other_waiting_tasks(publisher, monkeypatch):
    calls = []

    def send(message):
        calls.append(message.routing_key)
        if len(calls) == 1:
            raise StorageFull("full")

    monkeypatch.setattr(publisher, "_send", send)
    monkeypatch.setattr(_publisher, "time", Mock(monotonic=time.monotonic, sleep=calls.append))
    for name in ("first", "second"):
        publish(publisher, name, task="task", id="id")
    poll_interval_s, pause_s = calls[1::2]
    assert calls[::2] == ["first", "first", "second"] and pause_s > poll_interval_s


def test_a_process_does_not_yield_after_an_outage(publisher, monkeypatch):
    pauses = []
    monkeypatch.setattr(publisher, "_send", Mock(side_effect=[Unavailable("down"), None]))
    monkeypatch.setattr(_publisher, "time", Mock(monotonic=time.monotonic, sleep=pauses.append))
    publish(publisher, "first", task="task", id="id")
    assert len(pauses) == 1


def test_a_retry_state_is_dropped_but_a_result_is_not(publisher, monkeypatch):
    monkeypatch.setattr(_retries, "TASK_WAIT_S", 0)
    monkeypatch.setattr(publisher, "_send", send := Mock(side_effect=StorageFull("full")))
    try:
        Mock(side_effect=Retry)()
    except Retry:
        publish(publisher, "reply")
    assert send.call_count == 1
    with pytest.raises(OperationalError, match="full"):
        publish(publisher, "reply")
