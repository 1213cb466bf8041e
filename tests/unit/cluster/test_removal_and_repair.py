"""A repair must not discard a copy while the only other one is being removed."""

from types import SimpleNamespace

import pytest

from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.cluster.replication.snapshot_sources import SnapshotSources
from sprawl.cluster.slot_copies import SlotCopies
from tests.support.fakes.direct_links import DirectLinks
from tests.support.storage.storage_nodes import state_of


@pytest.mark.parametrize("asked", ["a", "b"])
async def test_removal_pauses_repairs_on_the_remaining_replica(asked):
    states = {name: state_of(name, "ab", 1, members="ab") for name in "ab"}
    log = SimpleNamespace(pruned_slots=0, kept_ends=dict, positions=lambda _: [])
    links = {name: DirectLinks() for name in states}
    for one in links.values():
        one.call = lambda name, channel, body, _: links[name].serve(channel, body)
    copies = {
        name: SlotCopies(
            name,
            links[name],
            lambda n=name: states[n],
            log,
            has_booted=lambda: True,
            is_sound=lambda: True,
        )
        for name in states
    }
    context = Context("b", is_rejoining=False)
    context.assignments = Assignments("b").with_table(states["b"].slot_index)
    context.connected = {"a": 0}
    sources = SnapshotSources(context, log)
    copies["b"].pause_repairs = sources.pause_repairs

    assert await copies[asked].prepare_removal("a") == 0
    sources.corrupt = set(context.assignments.stored)
    assert not sources.replaceable()
    context.ticks += 600
    assert sources.replaceable()
