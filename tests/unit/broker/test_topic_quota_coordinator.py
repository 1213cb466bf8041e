"""The coordinator combines the stored bytes of all nodes, and reserves partitions."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from sprawl._native import Engine
from sprawl.broker.operations.requests.topics import ExchangeStoredBytes, ReservePartitions
from sprawl.broker.topics import quotas
from sprawl.errors import RateLimited, Timeout
from sprawl.security.topic_quotas import TopicQuota
from tests.unit.native.many_topics import engine_with, publish


@pytest.fixture
def coordinator():
    sizes = {"memory_bytes_max": 1 << 24, "chunk_bytes": 1 << 16, "dedup_keys_max": 8}
    return quotas.TopicQuotas(Engine(**sizes, topics_max=8, seed=1, node_id="n"), None, None)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(quotas, "time", clock)
    return clock


def test_a_node_gets_the_recent_reports_of_the_others(coordinator, clock):
    def exchange(node_id, **by_user):
        return coordinator.serve_exchange(ExchangeStoredBytes(node_id, by_user))

    assert exchange("n1", a=1, b=2) == {}
    clock.now_s = 2
    assert exchange("n2", a=10) == exchange("n2", a=20) == {"a": 1, "b": 2}
    assert exchange("n3") == {"a": 21, "b": 2}
    clock.now_s = 4
    assert exchange("n3") == {"a": 20}


async def test_nodes_exchange_only_changes_and_recover_from_a_lost_response(coordinator, clock):
    sizes, failures = [], []

    async def run(request):
        response = coordinator.serve_exchange(request)
        sizes.append(len(request.by_user) + len(response or ()))
        if failures:
            raise failures.pop()
        return response

    async def exchange(rounds):
        sizes.clear()
        for node in nodes * rounds:
            with suppress(Timeout):
                await node._refresh_stored_bytes()
        stored = sum(engine.topics_page("u0.", None, 1)[0][0]["bytes"] for engine in engines)
        assert [node.usage("u0").stored_bytes for node in nodes] == [stored, stored]

    engines, nodes = [engine_with(f"u{user}.x" for user in range(50)) for _ in "ab"], []
    for name, engine in zip("ab", engines, strict=True):
        view = SimpleNamespace(node_id=name, cluster=SimpleNamespace(supports=lambda _: True))
        nodes.append(quotas.TopicQuotas(engine, view, SimpleNamespace(run=run)))
        for user in range(50):
            nodes[-1].set_quota(f"u{user}", TopicQuota((f"u{user}.>",), 0, 1 << 20))
    await exchange(2)
    publish(engines[0], ["u0.x"])
    await exchange(2)
    assert sizes == [1, 1, 0, 0]

    publish(engines[0], ["u0.x"])
    await nodes[0]._refresh_stored_bytes()
    nodes.reverse()
    failures.append(Timeout("lost"))
    await exchange(2)
    coordinator = quotas.TopicQuotas(None, None, None)
    publish(engines[1], ["u0.x"])
    await exchange(3)


def test_a_reservation_counts_until_it_is_released_or_expires(coordinator, clock):
    def reserve(topic, count):
        coordinator.serve_reservation(ReservePartitions(topic, count))

    for user in "ab":
        coordinator.set_quota(user, TopicQuota((f"{user}.>",), 4, 0))
    reserve("a.x", 3)
    reserve("b.x", 4)
    with pytest.raises(RateLimited, match="use 3 of its quota of 4"):
        reserve("a.y", 2)
    reserve("a.x", 0)
    reserve("a.y", 2)
    clock.now_s = 60
    reserve("a.z", 4)
