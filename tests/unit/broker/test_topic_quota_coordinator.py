"""The coordinator combines the stored bytes of all nodes, and reserves partitions."""

from types import SimpleNamespace

import pytest

from sprawl._native import Engine
from sprawl.broker.operations.requests import ExchangeStoredBytes, ReservePartitions
from sprawl.broker.topics import quotas
from sprawl.errors import RateLimited
from sprawl.security.topic_quotas import TopicQuota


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
