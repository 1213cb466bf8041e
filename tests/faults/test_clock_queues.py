"""Subscriptions after one start with a wall clock that is two hours ahead."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from tests.faults.faults import set_clock
from tests.support.api.queues import Queue
from tests.support.api.tiers import ask
from tests.support.needs import faked_clock, faketime
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.needs("faketime")]


def after(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()


def test_jobs_are_not_delivered_early_once_the_clock_is_corrected(tmp_path):
    clock = tmp_path / "clock"
    settings = faked_clock(faketime()) | {
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_NO_CACHE": "1",
    }
    set_clock(clock, 0)
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings) as node:
        node.start()
        queue = Queue(node, "jobs", lease_s=10_800)
        queue.publish("leased", "x")
        leased = queue.take(1)
        queue.publish("earlier time", at=after(3_600))
        queue.publish("earlier delay", delay_s=3_600)
        assert queue.pull() == []
        for offset_s in (7_200, 0):
            assert node.stop() == 0
            set_clock(clock, offset_s)
            node.start()
        until(lambda: ask(node, "/v1/node")["clock"]["suspect"], "the clock is suspect")

        queue.publish("later time", at=after(3_600))
        queue.publish("past", at=after(-60))
        messages = queue.take(1)
        assert [one["payload"] for one in messages] == ["past"]
        queue.respond("ack", messages + leased)
        assert (queue.pull(wait_s=1), queue.stat("delayed"), queue.stat("waiting")) == ([], 3, 0)

        for delay in (lambda: {"at": after(4)}, lambda: {"delay_s": 4}):
            published = time.monotonic()
            queue.publish("soon", **delay())
            (message,) = queue.take(1)
            assert time.monotonic() - published > 3.9
            assert (message["payload"], message["attempt"]) == ("soon", 1)
            queue.respond("ack", [message])

        assert node.stop() == 0
        set_clock(clock, 3_700)
        node.start()
        due = set()
        # The jobs share a key, so each is delivered only after the previous one is acknowledged.
        for _ in range(3):
            (message,) = queue.take(1)
            due.add(message["payload"])
            queue.respond("ack", [message])
        assert due == {"earlier time", "earlier delay", "later time"}
