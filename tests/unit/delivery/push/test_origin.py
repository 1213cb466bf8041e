"""Subscriptions with the same origin share a circuit and take turns probing it."""

import asyncio
from random import Random

from sprawl.clock import SECOND_NS
from sprawl.delivery.push.origin import Origin
from sprawl.delivery.push.response import PushResult
from sprawl.limits import PUSH_FAILURES_MAX, PUSH_PAUSE_S_MAX

FAILED = PushResult("nack", "answered 500")


class _Time:
    ns = 0

    def pass_pause(self) -> None:
        self.ns += int(2 * PUSH_PAUSE_S_MAX * SECOND_NS)


def _failed(time: _Time) -> Origin:
    origin = Origin("https://a:443", now_ns=lambda: time.ns, rng=Random(1))
    for _ in range(PUSH_FAILURES_MAX):
        with origin.reserve_request() as may_try:
            assert may_try
        origin.record(FAILED)
    return origin


def test_open_circuit_blocks_requests() -> None:
    origin = _failed(_Time())
    with origin.reserve_request() as may_try:
        assert not may_try
    wait_s = origin.wait_s(asyncio.Event())
    assert wait_s is not None and wait_s > 0


def test_only_one_probe_at_a_time() -> None:
    time = _Time()
    origin = _failed(time)
    time.pass_pause()
    with origin.reserve_request() as may_try:
        assert may_try
        with origin.reserve_request() as may_another:
            assert not may_another
        assert origin.wait_s(asyncio.Event()) is None
    with origin.reserve_request() as may_try:
        assert may_try, "the one before has ended"


def test_waiters_probe_in_fifo_order() -> None:
    time = _Time()
    origin = _failed(time)
    turns = [asyncio.Event() for _ in range(3)]
    tried = []
    for turn in turns:
        origin.wait_s(turn)
    for _ in range(7):
        time.pass_pause()
        (turn,) = [turn for turn in turns if origin.wait_s(turn) == 0]
        tried.append(turns.index(turn))
        origin.leave(turn)
        with origin.reserve_request():
            origin.record(FAILED)
        origin.wait_s(turn)
    assert tried == [0, 1, 2, 0, 1, 2, 0]


def test_leaving_the_queue_wakes_the_next_waiter() -> None:
    time = _Time()
    origin = _failed(time)
    turns = [asyncio.Event() for _ in range(3)]
    for turn in turns:
        origin.wait_s(turn)
    time.pass_pause()
    origin.leave(turns[0])
    assert [turn.is_set() for turn in turns] == [False, True, False]


def test_success_wakes_all_waiters() -> None:
    origin = _failed(_Time())
    turns = [asyncio.Event() for _ in range(3)]
    for turn in turns:
        origin.wait_s(turn)
    origin.record(PushResult("ack"))
    assert all(turn.is_set() and origin.wait_s(turn) == 0 for turn in turns)
