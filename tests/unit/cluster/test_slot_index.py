"""Incremental updates of the slot table give the same results as a computation from scratch."""

from collections import Counter
from random import Random
from unittest.mock import Mock

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.placement import PlacedNode, placement_of
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.slot_index import EMPTY_INDEX
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.common.model import slot_numbers
from sprawl.limits import SLOTS_COUNT

SLOTS = range(SLOTS_COUNT)


def random_indexes(rng, count):
    """Yield the indexes of successive tables, each derived from the one before."""
    names, entries, index = list("abcde"), [(0, 1, [0], 1)] * SLOTS_COUNT, EMPTY_INDEX
    for epoch in range(count):
        entries = list(entries)
        replicas = rng.sample(range(5), rng.randint(1, 3))
        leader, in_sync = rng.choice([None, *replicas]), rng.getrandbits(len(replicas))
        for slot in rng.sample(SLOTS, rng.choice((0, 1, 1, 50, 2_000))):
            entries[slot] = leader, epoch, replicas, in_sync
        if rng.random() < 0.1:
            names[4] = f"e{epoch}"
        index = index.with_table(SlotTable(names, entries, epoch), rng.choice((entries, ())))
        yield index


@pytest.mark.medium
def test_index_and_view_match_the_table():
    placed = tuple(map(PlacedNode, "abcd"))
    dead = MemberView(node_id="b", host="", port=0, http_port=0, liveness="dead")
    for index in random_indexes(Random(1), 25):
        names, led, stored = index.table.members, {}, {}
        pending, under_replicated, incoming, outgoing = 0, 0, Counter(), Counter()
        for slot, (_, epoch, members, in_sync) in enumerate(index.table.entries()):
            leader, replicas = index.table.leader_id(slot), tuple(names[at] for at in members)
            assert index.entries[slot] == (leader, epoch, replicas, in_sync)
            assert index.by_replica_count[len(replicas)] >> slot & 1
            assert index.redundant >> slot & 1 == index.entries[slot].is_redundant
            led.setdefault(leader, []).append(slot)
            for name in replicas:
                stored.setdefault(name, []).append(slot)
            target = set(placement_of(placed).targets[slot])
            pending += target != {*replicas}
            under_replicated += len({*replicas} - {"b"}) < 3
            incoming.update(target - {*replicas})
            outgoing.update({*replicas} - target)
        assert {name: slot_numbers(bits) for name, bits in index.by_leader.items()} == led
        assert {name: slot_numbers(bits) for name, bits in index.by_replica.items()} == stored
        view = ClusterView(members=(dead,), leader_id=None, table=index.table, placement=placed)
        assert view.reassignment() == (pending, under_replicated, incoming, outgoing)


@pytest.mark.long
def test_assignments_and_roles_do_not_depend_on_earlier_tables():
    rng, context, placed, incoming = Random(2), Context("a", is_rejoining=False), (), {}
    roles = SlotRoles(context, Mock(), int)
    for index in random_indexes(rng, 60):
        match rng.randrange(6):
            case 0:
                placed = tuple(map(PlacedNode, sorted(rng.sample("abcd", rng.randint(2, 4)))))
            case 1:
                context.installing ^= set(rng.sample(SLOTS, 100))
            case 2:
                incoming = {"d": rng.sample(SLOTS, 100)}
            case 3:
                roles.fetchers ^= {rng.choice("bcd")}
            case 4:
                context.leader_overrides = dict.fromkeys(rng.sample(SLOTS, 100), "b")
        context.is_repairing = rng.random() < 0.1
        inputs = index, placed, context.leader_overrides
        context.assignments = context.assignments.with_table(*inputs)
        assert context.assignments == Assignments("a").with_table(*inputs)
        fresh = SlotRoles(context, Mock(), int)
        fresh.fetchers = roles.fetchers
        for each in (roles, fresh):
            each.set_incoming(incoming)
            each.apply()
        assert roles._applied == fresh._applied


def test_a_change_elsewhere_leaves_the_other_slots_untouched():
    entries = [(slot % 3, 1, [0, 1, 2], 7) for slot in SLOTS]
    first = EMPTY_INDEX.with_table(SlotTable(list("abc"), entries, 1))
    entries[1] = (2, 2, [0, 1, 2], 7)
    second = first.with_table(SlotTable(list("abc"), entries, 2))
    assert list(second.changed_since(first)) == [1]
    before = Assignments("a").with_table(first)
    after = before.with_table(second)
    assert after.led is before.led
    assert after.stored is before.stored
