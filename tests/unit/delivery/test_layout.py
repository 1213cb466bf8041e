"""Every log gets the layout markers, and records without a slot prefix are migrated once."""

from typing import Final

import pytest

from sprawl._native import Engine
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    Records,
    by_slot,
    is_config,
    slot_of_subscription,
)
from sprawl.delivery.state.standalone import prepare_standalone
from sprawl.errors import Unavailable
from sprawl.log.checkpoint.kinds import SHARDED_MARKER_KEY, SLOTTED_MARKER_KEY
from sprawl.system.clock import SECOND_NS
from sprawl.upgrade.subscription_records import migrate_standalone
from tests.unit.delivery.shared_log import Node, SharedLog

WORK: Final = slot_of_subscription("work")
READERS: Final = slot_of_group("readers")
MARKERS: Final = [SLOTTED_MARKER_KEY, SHARDED_MARKER_KEY]


class Appends:
    """Collects appended records in order."""

    def __init__(self) -> None:
        self.records: list[tuple[bytes, bytes | None]] = []

    def record_subscriptions(self, _slot, records, _now_ns):
        self.records += records
        return 0


def load(log: SharedLog) -> None:
    """Load twice, because the first round may only append the markers."""
    for _ in range(2):
        log.replicate()
        for node in log.nodes.values():
            node.load()
    log.replicate()


def listed(node: Node) -> list[str]:
    return [one.name for one in node.all.page("", 100, "")[0]]


def committed(node: Node) -> dict[bytes, bytes | None]:
    return dict(node.replicas.unsealed_subscriptions() or ())


def kept(log: SharedLog) -> set[int]:
    log.replicate()
    for node in log.nodes.values():
        node.all.tick()
    log.run_retention()
    return {node.kept("jobs") for node in log.nodes.values()}


async def unmigrated(leads: dict[int, str]) -> tuple[SharedLog, dict[bytes, bytes]]:
    """Build a log without markers, and return it with its unprefixed records.

    They describe a group and `work`, which holds retention and has one ack and two leases.
    """
    # Equal seeds give both logs the same topic ids.
    current, log = SharedLog({}), SharedLog(leads, has_markers=False)
    for each in (current, log):
        each.nodes["a"].publish("jobs", *"123")
        each.replicate()
    node = current.nodes["a"]
    node.subscribe("work", "jobs", hold_retention=True)
    node.groups.definitions.put("readers", ["jobs"], [], None)
    node.groups.reset_offset(("readers", "jobs", 0), 2)
    await node.ack("work", node.take("work")[0])
    current.replicate()
    own, _ = by_slot(committed(node))
    records = own[WORK] | own[READERS]
    coordinator = log.nodes["a"]
    ordered = sorted(records.items(), key=lambda record: not is_config(record[0]))
    coordinator.engine.record_subscriptions(0, ordered, log.now_ns)
    log.replicate()
    coordinator.engine.topics.put("jobs", {"retention": {"count": 1}})
    log.replicate()
    return log, records


def test_slots_are_served_only_after_the_coordinator_has_committed_the_markers() -> None:
    log = SharedLog({WORK: "b"}, has_markers=False)
    coordinator, leader, _ = log.nodes.values()
    for node in (leader, coordinator):
        node.load()
        assert not node.all.table.slots
    with pytest.raises(Unavailable):
        leader.subscribe("work", "jobs")
    log.replicate()
    leader.load()
    assert leader.all.table.slots == {WORK}
    assert by_slot(committed(leader))[1].keys() == {ACK_KEYS_KEY, *MARKERS}


def test_next_coordinator_replaces_truncated_markers() -> None:
    log = SharedLog({WORK: "b"}, has_markers=False)
    log.nodes["a"].load()
    log.assign({WORK: "b"}, coordinator="c")
    log.replicate()
    assert not any(node.groups.is_routed_by_name for node in log.nodes.values())
    load(log)
    assert log.nodes["b"].all.serves("work")


def test_standalone_log_stays_empty_until_its_first_subscription() -> None:
    engine = Engine(
        memory_bytes_max=1 << 22,
        chunk_bytes=1 << 14,
        dedup_keys_max=100,
        topics_max=100,
        seed=1,
        node_id="n",
        disk_lsn=0,
    )
    appends = Appends()
    records = Records(appends, has_disk=True, now_ns=int)
    state = SlotState(engine, records, now_ns=lambda: SECOND_NS)
    state.load_standalone(migrate_standalone({}, records))
    subscriptions = state.subscriptions
    while subscriptions.tick():
        pass
    assert not appends.records
    subscriptions.put("work", SubscriptionConfig(topics=("jobs",)))
    state.groups.definitions.put("readers", ["jobs"], [], None)
    keys = [key for key, _ in appends.records]
    assert keys[:3] == [*MARKERS, ACK_KEYS_KEY]
    assert by_slot(dict(appends.records[3:]))[0].keys() == {WORK, READERS}
    assert all(key.startswith(b"/") for key in keys[3:])


async def test_standalone_migration_survives_a_crash_at_any_point() -> None:
    _, originals = await unmigrated({})

    def start(found):
        appends = Appends()
        records = Records(appends, has_disk=True, now_ns=int)
        own, _ = prepare_standalone(migrate_standalone(found, records), records)
        assert (own[WORK] | own[READERS]).items() >= originals.items()
        return appends.records

    written = start(originals)
    assert [key for key, _ in written[:2]] == MARKERS
    for count in range(len(written) + 1):
        found = originals | dict(written[:count])
        found |= dict(start(found))
        assert found == originals | dict(written)
        assert not start(found)


async def test_migration_keeps_progress_leases_and_holds() -> None:
    log, _ = await unmigrated({WORK: "b", READERS: "c"})
    coordinator, leader, other = log.nodes.values()
    assert (listed(leader), kept(log)) == (["work"], {2})
    load(log)
    assert (listed(coordinator), kept(log)) == (["work"], {2})
    groups = coordinator.all.registry.groups(coordinator.all.table.slots)
    assert [group.name for group in groups] == ["readers"]
    assert not leader.take("work"), "the leases are still valid"
    log.now_ns += 31 * SECOND_NS
    delivered = leader.take("work")
    assert [message["payload"] for message in delivered] == ["2", "3"]
    assert other.groups.offsets.committed(("readers", "jobs", 0)).offset == 2
    await leader.ack("work", *delivered)
    assert kept(log) == {1}
    # The next leader loads the copies and not the originals.
    log.assign({WORK: "c", READERS: "c"})
    load(log)
    log.now_ns += 31 * SECOND_NS
    assert not other.take("work")


async def test_unprefixed_records_are_ignored_after_migration() -> None:
    log, originals = await unmigrated({WORK: "b"})
    coordinator, leader, successor = log.nodes.values()
    # One replica receives the last unprefixed record after the slot's own records.
    configs = [record for record in originals.items() if is_config(record[0])]
    coordinator.engine.record_subscriptions(0, configs, log.now_ns)
    coordinator.load()
    log.replicate("ac")
    leader.load()
    leader.all.delete("work")
    log.replicate("ac")
    log.replicate()
    assert listed(successor) == []
    log.assign({WORK: "c"})
    load(log)
    assert successor.all.serves("work")
    assert [listed(node) for node in log.nodes.values()] == [[], [], []]
    assert kept(log) == {1}
