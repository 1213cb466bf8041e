"""Replica selection for follower reads through a proxy node."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import httpx
import pytest

from tests.support.api.calls import ask, store
from tests.support.api.cluster_status import replicas
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

READ = "/v1/topics/t/messages?read=follower"


@contextmanager
def slowed(node: NodeProcess) -> Iterator[None]:
    """Throttle a node to run 10% of the time."""
    is_over = threading.Event()

    def hold_up() -> None:
        while not is_over.is_set():
            node.signal(signal.SIGSTOP)
            is_over.wait(0.045)
            node.signal(signal.SIGCONT)
            is_over.wait(0.005)

    holding = threading.Thread(target=hold_up)
    holding.start()
    try:
        yield
    finally:
        is_over.set()
        holding.join()


@pytest.mark.long
def test_reads_avoid_a_slow_replica(nodes: Nodes) -> None:
    first = nodes.start("one")
    store(first, "t", "x")
    second, third = nodes.start("two", first), nodes.start("three", first)
    until(lambda: all(replicas(node) == {3} for node in (first, second, third)))
    proxy = nodes.start("four", first)

    def delivered() -> dict[str, int]:
        members = ask(proxy, "/v1/cluster?load=true")["members"]
        return {row["node_id"]: row["load"]["messages_delivered"] for row in members if row["load"]}

    with httpx.Client(base_url=proxy.url, timeout=60) as client:

        def answered() -> dict[str, int]:
            """Send 60 reads and return how many each node served."""
            before = delivered()
            for _ in range(60):
                until(lambda: client.get(READ).status_code == 200)
            after = delivered()
            return {name: after[name] - before[name] for name in before.keys() & after.keys()}

        until(lambda: min(answered().get(name, 0) for name in ("one", "two", "three")) >= 10)
        with slowed(third):
            # The slow node may not report its count in time, so derive it from the others.
            until(lambda: sum(answered().get(name, 0) for name in ("one", "two")) >= 55)
            assert client.get(READ).json()["messages"][0]["payload"] == "x"
