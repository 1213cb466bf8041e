"""The coordinator combines the stored bytes of all nodes, and reserves partitions."""

import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from sprawl._native import Engine, encode_batch
from sprawl.broker.operations.requests.topics import ExchangeStoredBytes, ReservePartitions
from sprawl.broker.topics import quotas
from sprawl.errors import RateLimited, Timeout
from sprawl.limits import QUOTA_SERIES_MAX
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
        stored = sum(engine.topics.page("u0.", None, 1)[0][0]["bytes"] for engine in engines)
        assert [node.usage("u0").stored_bytes for node in nodes] == [stored, stored]

    engines, nodes = [engine_with(f"u{user}.x" for user in range(50)) for _ in "ab"], []
    for name, engine in zip("ab", engines, strict=True):
        view = SimpleNamespace(node_id=name)
        nodes.append(quotas.TopicQuotas(engine, view, SimpleNamespace(run=run)))
        for user in range(50):
            nodes[-1].set_quota(f"u{user}", TopicQuota((f"u{user}.>",), 0, 1 << 20))
    await exchange(2)
    publish(engines[0], ["u0.x"])
    await exchange(2)
    assert sizes == [1, 1, 0, 0]
    for node in nodes:
        node.set_quota("u1", None)
        node.set_quota("u2", TopicQuota(("u2.>",), 0, 1 << 21))
    await exchange(2)
    assert sum(sizes) == 4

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


def test_users_with_the_same_patterns_share_their_usage_and_the_lowest_limit():
    engine = engine_with(["team.a", "team.b"])
    node = quotas.TopicQuotas(engine, None, None)
    for limit in range(2, 1_000):
        node.set_quota(f"u{limit}", TopicQuota(("team.>",), limit, 0))
    assert engine.quotas.fullest(10) == (["u2"], [])
    assert node.usage("u999").partitions == 2
    assert node.highest_percent("partitions") == (100, "credential u2")
    node.set_quota("u2", TopicQuota(("other.>",), 2, 0))
    node.check_partitions("team.c", 1)
    with pytest.raises(RateLimited, match="'u3' use 2 of its quota of 3"):
        node.check_partitions("team.c", 2)
    for user in list(node.by_user):
        node.set_quota(user, None)
    assert engine.quotas.fullest(10) == ([], [])


def test_only_the_users_closest_to_a_limit_have_series():
    node = quotas.TopicQuotas(engine_with(["u7.a", "u8.a"]), None, None)
    for user in range(3 * QUOTA_SERIES_MAX):
        node.set_quota(f"u{user}", TopicQuota((f"u{user}.>",), user + 1, 1 << 20))
    users = node.users_with_series()
    assert users[:2] == ["u7", "u8"] and len(users) <= QUOTA_SERIES_MAX
    assert node.highest_percent("partitions") == (12, "credential u7")


def test_a_topic_under_many_quotas_is_limited_by_the_one_that_is_used_up():
    engine = engine_with(["shared", "free"])
    for user in range(20):
        engine.quotas.put(f"u{user}", ["shared", "free", f"u{user}"], 0, 1 << 20)
    engine.quotas.put("small", ["shared"], 0, 1)
    engine.quotas.measure_bytes(False)
    batch = encode_batch([(None, b"x", None, 1)])
    assert b"storage_full" in engine.publish_record("shared", batch, time.time_ns())[0]
    assert b"code" not in engine.publish_record("free", batch, time.time_ns())[0]
