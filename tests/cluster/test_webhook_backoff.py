"""A webhook's ``Retry-After`` survives the loss of the node that received it."""

from contextlib import suppress

import httpx
import pytest

from tests.support.kafka.nodes import http
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Receiver, answer

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.long

ALLOWED = {"SPRAWL_PUSH_ALLOW": "127.0.0.1"}
PATH = "/v1/subscriptions/hook"


def wait_s(node):
    with suppress(AssertionError):
        return (http(node, "GET", PATH).get("endpoint") or {}).get("next_try_s", 0)
    return 0


def pushes(node):
    metrics = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60)
    return "\nsprawl_push_endpoints 1" in metrics.text


@pytest.mark.parametrize("count", [1, 4], ids=["restart", "failover"])
def test_retry_after_survives_a_kill(nodes, count):
    started = start_sharded(nodes, count, **ALLOWED) if count > 1 else [nodes.start("a", **ALLOWED)]
    with Receiver(lambda _: answer(429, Retry_After="3000")) as receiver:
        config = {"topics": ["jobs"], "from": "earliest", "push": {"url": receiver.url()}}
        http(started[0], "PUT", PATH, json=config)
        http(started[0], "POST", "/v1/topics/jobs/messages", content="x")
        until(lambda: wait_s(started[0]) > 2_000)
        # The response to a later change waits until the backoff is durable too.
        http(started[0], "PATCH", PATH, json={"lease_s": 20})
        owner = until(lambda: next(filter(pushes, started), None))
        owner.kill()
        if count == 1:
            owner.start()
        survivor = next((one for one in started if one is not owner), owner)
        until(lambda: wait_s(survivor) > 2_000)
        assert len(receiver.requests) == 1
        receiver.respond = lambda _: OK
        http(survivor, "PATCH", PATH, json={"push": {"url": f"{receiver.url()}&moved"}})
        until(lambda: len(receiver.requests) == 2)


def test_pausing_and_resuming_ends_a_retry_after(nodes):
    node = nodes.start("a", **ALLOWED)
    with Receiver(lambda _: answer(429, Retry_After="80000")) as receiver:
        config = {"topics": ["jobs"], "from": "earliest", "push": {"url": receiver.url()}}
        http(node, "PUT", PATH, json=config)
        http(node, "POST", "/v1/topics/jobs/messages", content="x")
        until(lambda: wait_s(node) > 70_000)
        http(node, "POST", f"{PATH}:resume")
        assert wait_s(node) > 70_000, "it was not paused"
        receiver.respond = lambda _: OK
        http(node, "POST", f"{PATH}:pause")
        http(node, "POST", f"{PATH}:resume")
        until(lambda: len(receiver.requests) == 2)
