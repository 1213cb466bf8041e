"""Slot leaders own subscriptions and groups, and every replica can list them."""

import asyncio
from typing import Any, Final

import pytest

from sprawl._native import decode_envelopes
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.registry import Registry, SubscriptionInfo
from sprawl.delivery.state.config import PushConfig, SubscriptionConfig
from sprawl.delivery.state.records import by_slot, slot_of_subscription
from sprawl.delivery.subscriptions.consumer import PullOptions
from sprawl.errors import NotFound, Unavailable
from sprawl.system.clock import SECOND_NS
from tests.unit.delivery.shared_log import Node, SharedLog

WORK: Final = slot_of_subscription("work")
MAIL: Final = slot_of_subscription("mail")
READERS: Final = slot_of_group("readers")
SETTLED_BY_THE_NODE: Final = [
    pytest.param({"ack": "auto"}, id="auto"),
    pytest.param({"push": PushConfig(url="http://127.0.0.1:1/")}, id="push"),
]


def loaded_cluster(leads: dict[int, str]) -> SharedLog:
    """Build a cluster in which every node has loaded its slots."""
    log = SharedLog(leads)
    load(log)
    return log


def load(log: SharedLog) -> None:
    log.replicate()
    for node in log.nodes.values():
        node.load()
    log.replicate()


def listed(node: Node, prefix: str = "", limit: int = 100, token: str = "") -> list[str]:
    return [one.name for one in node.all.page(prefix, limit, token)[0]]


async def test_records_are_stored_in_the_owner_slot() -> None:
    log = loaded_cluster({WORK: "b"})
    coordinator, leader, other = log.nodes.values()
    before = len(other.disk)
    for node in (coordinator, other):
        with pytest.raises(Unavailable):
            node.subscribe("work", "jobs")
    leader.subscribe("work", "jobs")
    coordinator.publish("jobs", "one")
    log.replicate()
    await leader.ack("work", *leader.take("work"))
    log.replicate()
    envelopes, _ = decode_envelopes(other.disk[before:])
    assert {slot for kind, slot, *_ in envelopes if kind == 4} == {WORK}


async def test_leader_failure_affects_only_its_own_subscriptions() -> None:
    log = loaded_cluster({WORK: "b", MAIL: "c"})
    coordinator, leader, other = log.nodes.values()
    leader.subscribe("work", "jobs")
    other.subscribe("mail", "jobs")
    coordinator.publish("jobs", *"123")
    log.replicate()
    done, late, _ = leader.take("work")
    await leader.ack("work", done)
    mail = other.take("mail")
    log.replicate()
    log.assign({WORK: "c", MAIL: "c"})
    log.replicate("ab", "bc")
    other.load()
    # Its earlier deliveries are still in flight.
    assert not other.take("mail")
    await other.ack("mail", *mail)
    await other.ack("work", late)
    assert not other.take("work")
    log.now_ns += 31 * SECOND_NS
    assert other.texts("work") == ["3"]


def _given_by_b(*texts: str, **settings: object) -> tuple[SharedLog, list[dict[str, Any]]]:
    log = loaded_cluster({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs", **settings)
    log.nodes["a"].publish("jobs", *texts)
    log.replicate()
    return log, log.nodes["b"].take("work")


def _hand_over(log: SharedLog, to: str) -> Node:
    """Transfer the subscription's slot gracefully and return the new owner."""
    (old_leader,) = (node for node in log.nodes.values() if WORK in node.led)
    old_leader.ownership.lead(old_leader.led - {WORK})
    log.replicate()
    log.assign({WORK: to})
    load(log)
    return log.nodes[to]


@pytest.mark.parametrize("has_pulled", [False, True])
async def test_leases_survive_a_slot_move(has_pulled: bool) -> None:
    log, delivered = _given_by_b("ack", "nack", "defer", "term", "extend", "left", retry=())
    successor = _hand_over(log, "c")
    assert not (has_pulled and successor.take("work"))
    native = successor.all.table.get("work").native
    assert [(one.in_flight, one.waiting) for one in native.partition_stats(0, 1)] == [(6, 0)]
    for message in delivered[:5]:
        verb = message["payload"]
        seconds = {"defer": 0, "extend": 100}.get(verb)
        assert await successor.all.acks.apply("work", verb, [message["ack_id"]], seconds) == ["ok"]
    assert [dead[2:] for dead in native.dead(9)] == [(3, 1, True)]
    again = successor.take("work")
    assert [(one["payload"], one["attempt"]) for one in again] == [("nack", 2), ("defer", 1)]
    await successor.ack("work", *again)
    # Each lease keeps its own expiry through a second transfer.
    successor = _hand_over(log, "a")
    log.now_ns += 29 * SECOND_NS
    assert not successor.take("work")
    log.now_ns += 2 * SECOND_NS
    assert successor.texts("work") == ["left"]
    await successor.ack("work", delivered[4])


async def test_failed_last_attempt_is_dead_at_the_new_leader_without_a_pull() -> None:
    log, delivered = _given_by_b("refused", "left", max_attempts=1)
    successor = _hand_over(log, "c")
    assert await successor.all.acks.apply("work", "nack", [delivered[0]["ack_id"]]) == ["ok"]
    native = successor.all.table.get("work").native
    assert [dead[2:] for dead in native.dead(9)] == [(0, 1, False)]
    successor.all.tick()
    log.now_ns += 31 * SECOND_NS
    successor.all.tick()
    assert [dead[2:] for dead in native.dead(9)] == [(0, 1, False), (1, 1, False)]


def test_stopping_leader_persists_its_leases() -> None:
    log, _ = _given_by_b("one")
    log.nodes["b"].ownership.write_progress()
    log.replicate()
    log.assign({WORK: "c"})
    load(log)
    assert not log.nodes["c"].take("work")


def test_node_acked_messages_are_redelivered_immediately() -> None:
    log, _ = _given_by_b("one", ack="auto")
    assert _hand_over(log, "c").texts("work") == ["one"]


async def test_deletion_removes_lease_records() -> None:
    log, delivered = _given_by_b("one", "two")
    await log.nodes["b"].all.acks.apply("work", "extend", [delivered[0]["ack_id"]], 100)
    successor = _hand_over(log, "c")
    assert _kinds(successor) == {b"s", b"p", b"l"}
    successor.all.delete("work")
    log.replicate()
    assert not _kinds(successor)


def _kinds(node: Node) -> set[bytes]:
    """Return the type bytes of the subscription's records."""
    own, _ = by_slot(dict(node.replicas.unsealed_subscriptions() or ()))
    return {key[:1] for key in own.get(WORK, ())}


def _lease_ten_seconds_apart(log: SharedLog, **settings: object) -> None:
    """Configure the subscription on ``b`` and create two leases with different expiries."""
    leader = log.nodes["b"]
    leader.subscribe("work", "jobs", **settings)
    log.nodes["a"].publish("jobs", "one", "two")
    log.replicate()
    live = leader.all.table.get("work")
    for _ in range(2):
        log.now_ns += 10 * SECOND_NS
        assert live.take(
            PullOptions(consumer=1, messages_max=1, bytes_max=1 << 20, lease_ns=30 * SECOND_NS)
        )
    assert live.native.in_flight_count == 2


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_leases_are_not_written_unless_inherited(settings: dict[str, object]) -> None:
    log = loaded_cluster({WORK: "b"})
    _lease_ten_seconds_apart(log, **settings)
    assert _kinds(_hand_over(log, "c")) == {b"s", b"p"}


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_leases_are_written_after_switching_to_explicit_acks(settings: dict[str, object]) -> None:
    log = loaded_cluster({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs", **settings)
    _lease_ten_seconds_apart(log)
    successor = _hand_over(log, "c")
    log.now_ns += 21 * SECOND_NS
    assert successor.texts("work") == ["one"]


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_deletion_removes_leases_of_an_earlier_configuration(
    settings: dict[str, object],
) -> None:
    log = loaded_cluster({WORK: "b"})
    _lease_ten_seconds_apart(log)
    log.nodes["b"].subscribe("work", "jobs", **settings)
    successor = _hand_over(log, "c")
    assert _kinds(successor) == {b"s", b"p", b"l"}
    successor.all.delete("work")
    log.replicate()
    assert not _kinds(successor)


async def test_ack_id_from_another_leader_is_foreign_not_forged() -> None:
    log = loaded_cluster({WORK: "b", MAIL: "c"})
    coordinator, leader, other = log.nodes.values()
    leader.subscribe("work", "jobs")
    other.subscribe("mail", "jobs")
    coordinator.publish("jobs", "one")
    log.replicate()
    assert await other.all.acks.apply("mail", "ack", [leader.take("work")[0]["ack_id"]]) == [
        "foreign"
    ]


def test_every_node_lists_and_counts_each_subscription_once() -> None:
    names = [f"s{number}" for number in range(9)]
    log = loaded_cluster(
        {slot_of_subscription(name): "abc"[at % 3] for at, name in enumerate(names)}
    )
    for at, name in enumerate(names):
        log.nodes["abc"[at % 3]].subscribe(name, "jobs", f"own.{name}")
    assert listed(log.nodes["a"]) == names[::3], "of others it shows what is committed"
    log.replicate()
    log.nodes["b"].all.delete("s1")
    log.nodes["c"].subscribe("s2", "other")
    log.replicate()
    left = [name for name in names if name != "s1"]
    for node in log.nodes.values():
        assert listed(node) == left
        assert [node.all.count(topic) for topic in ("jobs", "other", "own.s1")] == [7, 1, 0]
        assert listed(node, "s5") == ["s5"]
        found, token = node.all.page("s", 3, "s0")
        assert ([one.name for one in found], token) == (["s2", "s3", "s4"], "s4")
        assert node.all.page("", 4, "s4")[1] is None


def test_replayed_records_do_not_displace_a_newer_subscription() -> None:
    registry, config = Registry(), SubscriptionConfig(topics=("jobs",))
    for number, is_there in ((2, True), (1, True), (1, False), (2, True)):
        registry.put(number, SubscriptionInfo("work", config, WORK) if is_there else None)
    assert [one.name for one in registry.listed("", ())] == ["work"]
    assert registry.count("jobs", ()) == 1


def test_truncated_subscription_is_not_listed() -> None:
    log = loaded_cluster({WORK: "b"})
    leader = log.nodes["b"]
    leader.subscribe("work", "jobs")
    leader.turn()
    assert listed(leader) == ["work"]
    log.assign({WORK: "c"})
    load(log)
    assert [listed(node) for node in log.nodes.values()] == [[], [], []]


def test_group_and_offsets_move_with_their_slot() -> None:
    log = loaded_cluster({READERS: "b"})
    coordinator, leader, successor = log.nodes.values()
    leader.groups.definitions.put("readers", ["jobs"], ["one"], None)
    leader.groups.reset_offset(("readers", "jobs", 0), 7)
    coordinator.groups.definitions.put("stays", ["jobs"], [], None)
    log.replicate()
    assert [
        group.name for group in coordinator.all.registry.groups(coordinator.all.table.slots)
    ] == ["readers"]
    log.assign({READERS: "c"})
    load(log)
    assert successor.groups.definitions.get("readers").members == ("one",)
    assert successor.groups.offsets.committed(("readers", "jobs", 0)).offset == 7
    assert [list(node.groups.definitions.names) for node in (coordinator, leader)] == [
        ["stays"],
        [],
    ]
    with pytest.raises(NotFound):
        leader.groups.offsets.committed(("readers", "jobs", 0))


async def test_slot_regained_during_loading_is_reloaded() -> None:
    log = loaded_cluster({WORK: "b"})
    coordinator, leader, successor = log.nodes.values()
    leader.subscribe("work", "jobs")
    coordinator.publish("jobs", "one", "two")
    log.replicate()
    log.assign({WORK: "c"})
    log.replicate()
    successor.ownership.lead(successor.led)
    loading = successor.ownership.load()
    loading.send(None)
    log.assign({WORK: "b"})
    log.replicate()
    leader.load()
    await leader.ack("work", leader.take("work")[0])
    log.replicate()
    log.assign({WORK: "c"})
    log.replicate()
    successor.ownership.lead(successor.led)
    with pytest.raises(StopIteration):
        loading.send(None)
    assert "work" not in successor.all
    successor.load()
    log.now_ns += 31 * SECOND_NS
    assert successor.texts("work") == ["two"]


async def test_slots_are_loaded_as_they_arrive() -> None:
    log = loaded_cluster({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs")
    log.replicate()
    successor = log.restart("c")
    shown = asyncio.Event()
    successor.ownership.attach(successor, shown.set)
    running = asyncio.ensure_future(successor.ownership.run())
    log.assign({WORK: "c"})
    log.replicate()
    successor.ownership.lead(successor.led)
    async with asyncio.timeout(60):
        while "work" not in successor.all:
            await shown.wait()
            shown.clear()
    running.cancel()


def test_unannounced_commits_are_applied_before_loading(monkeypatch: pytest.MonkeyPatch) -> None:
    log = loaded_cluster({WORK: "b"})
    _, leader, successor = log.nodes.values()
    with monkeypatch.context() as patch:
        # A commit caused by a local fsync triggers no notification.
        patch.setattr(successor.ownership, "apply_commits", lambda: None)
        leader.subscribe("work", "jobs")
        log.replicate()
        log.assign({WORK: "c"})
        log.replicate()
    successor.load()
    assert "work" in successor.all


def test_deliveries_are_counted_by_owner_slot() -> None:
    log = loaded_cluster({})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    coordinator.publish("jobs", *"123")
    log.replicate()
    coordinator.take("work")
    log.now_ns += SECOND_NS
    coordinator.all.tick()
    assert coordinator.all.metrics.take_delivered() == {WORK: 3}
    assert not coordinator.all.metrics.take_delivered()
