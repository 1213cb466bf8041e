"""A node drops a slot that has moved away only when three replicas have all of it."""

import asyncio
from dataclasses import replace

import pytest

from sprawl._native import slot_of
from sprawl.errors import Unavailable
from tests.support.storage.storage_nodes import (
    COUNT,
    KEPT,
    NAMES,
    PRUNED,
    holders,
    logs,
    retaining_nodes,
)

__all__ = ["holders", "logs"]  # fixtures

TOPIC = PRUNED[0]


@pytest.mark.medium
async def test_five_copies_become_three(holders):
    await asyncio.gather(*(holders[name].migrate() for name in NAMES))
    assert holders.copies() == {3}
    assert await holders["a"].reads_all(KEPT)


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["silent", "corrupt", "unassigned", "behind", "installing"])
async def test_two_confirmations_are_not_enough(holders, monkeypatch, fault):
    name = retaining_nodes(TOPIC)[0]
    if fault == "silent":
        holders.silent.add(name)
    elif fault == "corrupt":
        holders[name].is_sound = False
    elif fault == "unassigned":
        holders.agree(NAMES.replace(name, ""), told=name)
    elif fault == "behind":
        monkeypatch.setattr(holders[name], "kept_ends", lambda: dict.fromkeys(range(4_096), COUNT))
    else:
        monkeypatch.setattr(holders[name].shares, "_installing", lambda: range(4_096))
    await holders["a"].migrate()
    kept = [topic for topic in PRUNED if holders["a"].held(topic)["records"]]
    assert kept == [topic for topic in PRUNED if name in retaining_nodes(topic)]


async def test_slot_that_returns_during_confirmation_is_kept(holders):
    async def reassign(*_):
        holders.agree("abc", told="a")

    holders.before = reassign
    with pytest.raises(Unavailable, match="in use again"):
        await holders["a"].migrate()
    assert await holders["a"].reads_all()


async def test_nothing_is_dropped_before_a_placement_is_committed(holders):
    holders["a"].state = replace(holders["a"].state, placement=())
    await holders["a"].migrate()
    assert holders.copies() == {5}


@pytest.mark.medium
async def test_pruned_replica_refills_before_its_source_drops(holders):
    holders.prune()
    holders.agree("abc")
    source = holders[retaining_nodes(TOPIC)[-1]]
    await source.migrate()
    assert len(source.batches(1 << slot_of(TOPIC, 0))) == COUNT
    for name in NAMES:
        await holders[name].migrate()
        assert min(holders.copies()) >= 3
        assert not holders[name].pruned.windows
    assert holders.copies("abc") == holders.copies() == {3}
