"""Logs that feature level 7 pruned stay readable, and are refilled."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from sprawl._native import slot_of
from sprawl.cluster.surplus import SurplusSlots
from sprawl.common.model import slots_of
from sprawl.errors import LogDamaged, Unavailable
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.cleanup.retention import indexed_expiry
from sprawl.log.full_compaction import FullCompaction
from sprawl.log.index.slot_entries import Batch
from sprawl.log.index.windows import Window
from sprawl.log.store.payloads import Corruption, Pruned
from sprawl.upgrade.pruning.state import PrunedWindows, PruneState, prune_state_record
from tests.support.storage.corruption import CORRUPTORS
from tests.support.storage.local import SECOND, copy_after_each_transaction, open_store
from tests.support.storage.payloads import corrupt_framing, flip_byte, use_small_scan_steps
from tests.support.storage.storage_nodes import (
    COUNT,
    KEPT,
    NAMES,
    PRUNED,
    TOPICS,
    StorageCluster,
    StorageNode,
    retaining_nodes,
)

PRUNED_SLOTS = slots_of(slot_of(topic, 0) for topic in PRUNED)


def pruned_ranges(holder: StorageNode) -> list[Pruned]:
    """Return the pruned ranges of a node's log."""
    return [part for part in holder.tier.store.payloads.iter_range(0) if isinstance(part, Pruned)]


def require_counted(holder: StorageNode) -> None:
    """Assert that the pruning state, in memory and on disk, accounts for all missing data."""
    stored = holder.stored()
    missing = slots_of(b.slot for b in holder.batches() if (b.topic_id, b.base) not in stored)
    size = sum(part.end_lsn - part.lsn for part in pruned_ranges(holder))
    for lacks in (holder.pruned.windows, PrunedWindows(holder.tier.store)):
        assert (missing & ~lacks.slots, lacks.shed_bytes) == (0, size)


async def keep_newest(holder: StorageNode, but: tuple[str, ...] = (), count: int = 1) -> None:
    """Limit all topics except those in ``but`` to ``count`` messages, and commit their start offsets."""
    for topic in TOPICS:
        if topic not in but:
            holder.engine.topics.put(topic, {"retention": {"count": count}})

    # The settings must commit before the start offsets are proposed.
    for _ in range(3):
        await holder.tier.maintenance.retention.run_round(is_full=True)
        holder.end_tick()
        await holder.tier.synced.wait(holder.engine.head_lsn())
        holder.engine.sweep(holder.now_ns)


async def test_refill_restores_the_same_bytes(
    holders: StorageCluster,
) -> None:
    before = {name: holders[name].log() for name in NAMES}
    used = holders["a"].tier.store.used_bytes()
    holders.prune()
    assert holders.copies() == {3}
    assert holders["a"].tier.store.used_bytes() < used * (len(KEPT) + 2) / len(TOPICS)
    for name in NAMES:
        require_counted(holders[name])
        assert await holders[name].reads_all()
        await holders[name].assert_intact()

    holders.agree("abc")
    assert holders["a"].tier.stats().lacking_slots == len(PRUNED)
    for name in "abc":
        await holders[name].round()
        assert holders[name].log() == before[name]
        assert list(holders[name].tier.store.state.items(b"shed:")) == []
        assert holders[name].tier.stats().lacking_slots == 0
        await holders[name].assert_intact()


@pytest.mark.long
async def test_crash_at_any_transaction_allows_the_refill_to_finish(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = holders["a"].log()
    holders["a"].prune()
    holders.agree("abc")
    crashes = copy_after_each_transaction(holders["a"].tier.store, monkeypatch)
    await holders["a"].round()
    assert len(crashes) >= 9
    for directory in crashes[:]:
        a = await holders.restart("a", directory)
        require_counted(a)
        await a.assert_intact()
        holders.agree("abc")
        await a.round()
        assert (a.log(), bool(a.pruned.windows)) == (before, False)


async def test_nearly_full_disk_is_not_refilled(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    a.prune()
    holders.agree("abc")
    monkeypatch.setattr(DiskLimit, "state", "refusing")
    await a.round()
    assert (a.tier.stats().lacking_slots, len(a.stored())) == (len(PRUNED), COUNT * len(KEPT))


# --- Failed refills ---


async def test_refill_waits_for_an_unreachable_peer(
    holders: StorageCluster, caplog: pytest.LogCaptureFixture
) -> None:
    holders.prune()
    a, (*gone, last) = holders["a"], retaining_nodes(PRUNED[0])
    left = "".join(name for name in NAMES if name not in gone)
    holders.agree(left, members=left)
    holders.silent = {last}
    await a.round()
    assert a.pruned.lacking >> slot_of(PRUNED[0], 0) & 1
    assert f"node {last} may have it" in caplog.text
    assert a.tier.corruption.count == 0
    holders.silent = set()
    await a.round()
    assert len(a.stored()) == COUNT * len(TOPICS)


async def test_lost_batches_are_reported_and_do_not_block_refill(holders: StorageCluster) -> None:
    holders.prune()
    a = holders["a"]
    left = "".join(name for name in NAMES if name not in retaining_nodes(PRUNED[0]))
    holders.agree(left, members=left)
    await a.round()
    lost = [topic for topic in PRUNED if retaining_nodes(topic) == retaining_nodes(PRUNED[0])]
    assert (a.pruned.lacking, a.tier.corruption.count) == (0, COUNT * len(lost))
    # A snapshot from another node could not repair this.
    assert a.tier.corruption.repairable_count == 0
    assert await a.reads_all(topic for topic in TOPICS if topic not in lost)


async def test_slots_are_refilled_for_an_upload(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    first_lsn, slots = a.tier.windows.all[0].first_lsn, [slot_of(PRUNED[0], 0)]
    holders.silent = set(NAMES)
    with pytest.raises(Unavailable, match="may have it"):
        async with a.tiering.with_pruned_batches(first_lsn, slots):
            pass
    holders.silent = set()
    async with a.tiering.with_pruned_batches(first_lsn, slots):
        assert len(a.stored()) == COUNT * len(KEPT) + COUNT // 3
    require_counted(a)


# --- Corruption ---


def kept_batch(holder: StorageNode) -> Batch:
    """Return a stored batch of the second window that lies between pruned ones."""
    window, stored = holder.tier.windows.all[1], holder.stored()
    inside = [one for one in holder.batches() if window.first_lsn <= one.lsn < window.end_lsn]
    return next(one for one in inside[len(TOPICS) :] if (one.topic_id, one.base) in stored)


async def test_corruption_in_a_pruned_window_affects_only_one_batch(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    flip_byte(a.tier.store, kept_batch(a).lsn + 200)
    await a.tier.scrubber.round(1e12)
    (found,) = a.tier.corruption.listed
    assert (found.end - found.first, a.tier.corruption.repairable_count) == (1, 1)
    gaps = [gap for topic in TOPICS for gap in (await a.read(topic))[1]]
    assert gaps == [(found.first, found.end, "damaged")]


async def test_corrupt_framing_is_not_mistaken_for_pruning(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    corrupt_framing(a.tier.store, lsn := kept_batch(a).lsn)
    (found,) = a.tier.store.payloads.read_ranges([(lsn, 1)])
    assert isinstance(found, Corruption)
    await a.tier.scrubber.round(1e12)
    reads = [await a.read(topic) for topic in TOPICS]
    assert sum(len(offsets) for offsets, _ in reads) == COUNT * len(TOPICS)
    assert not a.tier.corruption.listed


async def test_index_of_a_pruned_window_is_not_rebuilt(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    window = a.tier.windows.all[1]
    key, value = next(a.tier.store.index.items(window.first_lsn.to_bytes(8) + b"\1"))
    a.tier.store.put_index([(key, CORRUPTORS["flipped"](value))])
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.repairable_count) == (0, 1)
    # A gap would make readers skip data that other nodes still have.
    with pytest.raises(Unavailable):
        await a.read(PRUNED[0])
    crashed = shutil.copytree(a.directory, a.directory.with_name("crashed"))
    with pytest.raises(LogDamaged, match="no index for the pruned batches"):
        StorageNode(crashed, 3).open()


async def test_index_is_rebuilt_if_slots_are_marked_but_no_bytes_are_pruned(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.pruned.windows.put(a.tier.windows.all[0], PruneState(PRUNED_SLOTS))
    assert a.pruned_slots == PRUNED_SLOTS
    key, value = next(a.tier.store.index.items(bytes(8) + b"\1"))
    a.tier.store.put_index([(key, CORRUPTORS["flipped"](value))])
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.count) == (1, 0)


async def test_reclaiming_during_a_scrub_is_not_reported_as_corruption(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    use_small_scan_steps(monkeypatch.setattr)
    await SurplusSlots(a.shares, a).round()
    run = a.tier.scrubber._run_in_pool

    async def between(work: Any) -> Any:
        found = await run(work)
        await a.tier.reclaimer.round()
        return found

    monkeypatch.setattr(a.tier.scrubber, "_run_in_pool", between)
    await a.assert_intact()
    assert pruned_ranges(a)


# --- Retention and cleaning ---


async def test_retention_deletes_pruned_windows_without_contacting_peers(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    asked_count = holders.asked_count
    await keep_newest(a, count=COUNT // 3)
    await a.tier.maintenance.step()
    assert (a.tier.maintenance.deleter.dropped_windows, holders.asked_count) == (2, asked_count)
    await a.round()
    assert len(list(a.tier.store.state.items(b"shed:"))) == 1
    first = COUNT - COUNT // 3
    assert await a.read(PRUNED[0]) == ([*range(first, COUNT)], [])


async def test_indexed_expiry_matches_entry_expiry(holders: StorageCluster) -> None:
    a = holders["a"]
    for topic_ttl_s in (0, 60, 10, 600):
        a.engine.topics.put("short", {"ttl_s": topic_ttl_s})
        for lifetimes in ([0], [5], [900], [5, 0], [0, 900, 5], [5, 900]):
            a.now_ns += SECOND + 7
            for ttl_s in lifetimes:
                line = b'{"payload":"x","ttl_s":%d}' % ttl_s if ttl_s else b'{"payload":"x"}'
                assert b'"offset"' in a.engine.publish_json("short", line, a.now_ns)[0]
            a.engine.end_tick(a.now_ns)
    a.tier.committer.wake()
    await a.tier.evict_memory()
    named = a.batches(slots_of([slot_of("short", 0)]))
    place = named[0].topic_id, 0
    batches = list(a.tier.windows.batches(*place, 0))
    told = [
        a.engine.retention.last_expiry(a.tier.store.payloads.read(one.lsn, one.length))
        for one in batches
    ]
    assert [indexed_expiry(a.tier.windows, a.engine, place, one) for one in batches] == told
    assert None in told and len(set(told)) > 10


async def test_pruned_window_is_deleted_when_its_last_message_expires(
    tmp_path: Path, holders: StorageCluster
) -> None:
    (tmp_path / "new").mkdir()
    assert await holders["a"].tier.stop()
    a = holders.start("a", tmp_path / "new", 1)
    for ttl_s in (5_000, 9_000):
        a.engine.publish_json(PRUNED[0], b'{"payload":"x","ttl_s":%d}' % ttl_s, a.now_ns)
        a.engine.end_tick(a.now_ns)
    a.tier.committer.wake()
    await a.tier.evict_memory()
    a.prune()
    dropped = []
    for _ in range(3):
        a.now_ns += 4_000 * SECOND
        await a.round()
        a.engine.sweep(a.now_ns)
        assert a.stored() == {}
        dropped.append(await a.tier.maintenance.step())
    assert dropped == [0, 0, 1]


async def test_refill_and_cleaning_combine_across_crashes(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, quiet = holders["a"], (PRUNED[0], KEPT[0])
    a.prune()
    await keep_newest(a, but=quiet)
    await a.tier.evict_memory()
    crashes = copy_after_each_transaction(a.tier.store, monkeypatch)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaner.cleaned_windows == 2
    for directory in crashes[:]:
        a = await holders.restart("a", directory)
        assert await a.reads_all(quiet)
        assert await a.tier.compact(60)
        await a.round()
        assert all(window.cleaned_bytes for window in a.tier.windows.all[:2])
        require_counted(a)
        await a.assert_intact()
        assert await a.reads_all(quiet)


async def test_cleaning_waits_until_live_batches_can_be_fetched(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    a.prune()
    await keep_newest(a, but=PRUNED[:1])
    holders.silent = set(NAMES)
    assert await a.tier.compact(60)
    assert (
        a.tier.maintenance.cleaner.cleaned_windows,
        a.tier.maintenance.deleter.dropped_windows,
    ) == (0, 0)
    holders.silent = set()
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaner.cleaned_windows == 2
    assert await a.reads_all(PRUNED[:1])


async def test_cleaning_succeeds_when_refill_advances_the_start_offset(
    holders: StorageCluster,
) -> None:
    holders.prune()
    a, quiet = holders["a"], (PRUNED[0], KEPT[0])
    await keep_newest(a, but=quiet)
    for name in retaining_nodes(PRUNED[0]):
        await holders[name].give_up(PRUNED[0], COUNT - 1)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaner.cleaned_windows == 2
    assert await a.reads_all(KEPT[:1])


@pytest.mark.medium
async def test_erasure_waits_for_the_refill_of_a_peer(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    holders["a"].prune()
    holders.agree("abc")
    monkeypatch.setattr(holders["b"].tier.replica, "is_replica", True)
    compaction = FullCompaction(holders["b"].tier, None)
    with pytest.raises(Unavailable, match="node a to refill"):
        await compaction.erase()
    await holders["a"].round()
    await compaction.erase()
    assert compaction.errors == []


def test_prune_state_round_trips_and_an_unknown_version_is_rejected(
    tmp_path: Path,
) -> None:
    window, lack = Window(7, 9, 0, 0, 0, 0), PruneState(slots_of([0, 4_095]), 2, is_settled=False)
    with open_store(tmp_path) as store:
        store.state.put(state := prune_state_record(window, lack))
        assert PrunedWindows(store).of(window) == lack
        store.state.put({name: b"\2" + value[1:] for name, value in state.items()})
        with pytest.raises(LogDamaged, match="malformed, expected version 1"):
            PrunedWindows(store)
