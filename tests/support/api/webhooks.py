"""Webhook concurrency scenarios that must give the same result on one node and on a cluster."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.api.calls import call
from tests.support.api.queues import Queue
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, GatedReceiver, answer


@contextmanager
def pushed_queue(
    node: NodeProcess, name: str, concurrency: int, **config: Any
) -> Iterator[tuple[Queue, GatedReceiver]]:
    """Push a new topic with eight partitions to a receiver that holds its requests."""
    call(node, "PUT", f"topics/{name}", partitions=8)
    with GatedReceiver() as receiver:
        push = {"url": receiver.url(), "concurrency": concurrency}
        yield Queue(node, name, topics=[name], retry=[0], push=push, **config), receiver
        call(node, "DELETE", f"subscriptions/{name}")


def keys(count: int) -> list[str]:
    return [str(number) for number in range(count)]


def until_held(receiver: GatedReceiver, count: int) -> None:
    until(lambda: len(receiver.held) == count, f"{count} requests are in flight")


def drain(queue: Queue, receiver: GatedReceiver) -> None:
    receiver.release(OK)
    until(lambda: queue.stat("backlog") == 0, "the backlog is delivered")


def reach_the_concurrency(node: NodeProcess, name: str, concurrency: int = 40) -> None:
    with pushed_queue(node, name, concurrency) as (queue, receiver):
        queue.publish("job", keys(3 * concurrency))
        for _ in range(2):
            until_held(receiver, concurrency)
            until(lambda: queue.stat("in_flight") == concurrency, "only sent messages are leased")
            receiver.respond_to_held(OK)
        drain(queue, receiver)
        assert receiver.held_max == len(receiver.connections) == concurrency
        assert len(receiver.requests) == 3 * concurrency


def keep_key_order(node: NodeProcess, name: str) -> None:
    with pushed_queue(node, name, 64) as (queue, receiver):
        for payload in "abc":
            queue.publish(payload, keys(24))
        for payload in "abc":
            until_held(receiver, 24)
            assert {request.text for request in receiver.respond_to_held(OK)} == {payload}
        drain(queue, receiver)
        assert receiver.held_max == 24


def obey_max_rate(node: NodeProcess, name: str) -> None:
    with pushed_queue(node, name, 30, max_rate=50) as (queue, receiver):
        began_s = time.monotonic()
        queue.publish("job", keys(35))
        until_held(receiver, 30)
        # A slow machine only makes requests later, so this bound always holds.
        assert len(receiver.requests) <= 50 * (time.monotonic() - began_s + 0.1)
        drain(queue, receiver)
        assert receiver.held_max == 30


def edit_the_concurrency(node: NodeProcess, name: str) -> None:
    with pushed_queue(node, name, 4) as (queue, receiver):
        queue.publish("job", keys(60))
        until_held(receiver, 4)
        for concurrency in (32, 1, 16):
            queue.edit(push={"url": receiver.url(), "concurrency": concurrency})
            receiver.held_max = 0
            receiver.respond_to_held(OK)
            until_held(receiver, concurrency)
            assert queue.stat("in_flight") == receiver.held_max == concurrency
        assert "concurrency" not in queue.stat("config")["push"]
        drain(queue, receiver)
        assert len({request.headers["webhook-id"] for request in receiver.requests}) == 60


def probe_then_restore_the_concurrency(node: NodeProcess, name: str) -> None:
    with pushed_queue(node, name, 32, max_attempts=1) as (queue, receiver):
        queue.publish("job", keys(50))
        until_held(receiver, 32)
        receiver.respond_to_held(answer(503, Retry_After="1"))
        until_held(receiver, 1)
        until(lambda: queue.stat("in_flight") == 1)
        assert (queue.stat("endpoint")["circuit"], len(receiver.requests)) == ("half-open", 33)
        receiver.respond_to_held(OK)
        until_held(receiver, 32)
        drain(queue, receiver)
        assert (receiver.held_max, queue.stat("dead_letters")) == (32, 0)


SCENARIOS = (
    reach_the_concurrency,
    keep_key_order,
    obey_max_rate,
    edit_the_concurrency,
    probe_then_restore_the_concurrency,
)
