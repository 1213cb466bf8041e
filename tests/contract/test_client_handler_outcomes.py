"""The outcome of a handler reaches the node, even if it is late or the node rejects it."""

import asyncio
import ctypes
import math
import uuid

import pytest

from sprawl.client.sync import Client
from tests.support.polling import until

pytestmark = pytest.mark.medium


@pytest.fixture
def run_once(node):
    """Return a function that runs a handler for one job and returns the dead-letter reasons."""
    name = uuid.uuid4().hex

    def run(handler, **options):
        def handle(message):
            worker.stop()
            return handler(message)

        client.publish(name, "x")
        worker = client.worker(name, handle, topics=[name], **options)
        worker.run(handle_signals=False)
        until(lambda: not client.subscriptions().get(name).backlog)
        return [letter.headers["dead-letter-reason"] for letter in client.dead_letters(name).list()]

    with Client(node.url) as client:
        yield run


@pytest.mark.parametrize("pause_s", [0, 0.3])
def test_a_rejected_nack_that_was_not_awaited_fails_the_attempt(run_once, monkeypatch, pause_s):
    monkeypatch.setattr("sprawl.client.lease.DELAY_S_MAX", math.inf)

    async def handler(message):
        message.leased.nack(1e12)
        await asyncio.sleep(pause_s)

    (reason,) = run_once(handler, max_attempts=1, lease_s=600)
    assert "delay_s" in reason


def test_a_returned_generator_is_not_acknowledged(run_once):
    reasons = run_once(lambda message: (byte for byte in message.data), max_attempts=1)
    assert reasons == ["TypeError: handler must not return a generator"]


def test_the_reason_includes_the_members_of_an_exception_group(run_once):
    def handler(_):
        raise ExceptionGroup("tasks", [OSError("no disk"), KeyError("id")])

    assert run_once(handler, max_attempts=1)[0].endswith("OSError: no disk; KeyError: 'id'")


@pytest.mark.long
@pytest.mark.parametrize("reasons", [[], ["bad input"]], ids=["ack", "term"])
def test_the_outcome_of_a_thread_that_holds_the_gil_counts(run_once, reasons):
    def handler(message):
        ctypes.PyDLL(None).sleep(3)
        for reason in reasons:
            message.term(reason)

    assert run_once(handler, lease_s=1) == reasons
