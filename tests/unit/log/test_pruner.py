"""Nodes prune surplus data and backfill their retained slots, always leaving three copies."""

import asyncio
import shutil
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import pytest

from sprawl._native import slot_of
from sprawl.cluster.control.commands import FEATURE_STORAGE_NODES
from sprawl.errors import DiskFull, LogDamaged, Unavailable
from sprawl.log.maintenance import LogMaintenance
from sprawl.log.pruning.state import PrunedWindows
from sprawl.log.retention import indexed_expiry
from sprawl.log.snapshot.receive import install_copy
from sprawl.log.store import FORMAT_SHARDED, FORMAT_STATE, LogStore, Pruned, counter
from sprawl.model import slots_of
from tests.unit.log.storage_nodes import (
    COUNT,
    KEPT,
    NAMES,
    PRUNED,
    TOPICS,
    StorageCluster,
    StorageNode,
    retaining_nodes,
    state_of,
)
from tests.unit.log.test_cleaning import NOW, SECOND
from tests.unit.log.test_copies import copied, nothing

PRUNED_SLOTS = slots_of(slot_of(topic, 0) for topic in PRUNED)


def pruned_ranges(holder: StorageNode) -> list[Pruned]:
    """Return the pruned ranges of a node's log."""
    return [part for part in holder.tier.store.iter_log(0) if isinstance(part, Pruned)]


def require_counted(holder: StorageNode) -> None:
    """Assert that the pruning state, in memory and on disk, accounts for all missing data."""
    stored = holder.stored()
    missing = slots_of(b.slot for b in holder.batches() if (b.topic_id, b.base) not in stored)
    size = sum(part.end_lsn - part.lsn for part in pruned_ranges(holder))
    for lacks in (holder.tier.pruned, PrunedWindows(holder.tier.store)):
        assert (missing & ~lacks.slots, lacks.shed_bytes) == (0, size)


def crashes_of(holder: StorageNode, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Collect a copy of the directory after each transaction, to simulate crashes."""
    made: list[Path] = []

    def watch(name: str) -> None:
        write = getattr(holder.tier.store, name)

        def watched(*arguments: Any, **more: Any) -> None:
            write(*arguments, **more)
            made.append(holder.directory.with_name(f"crash-{len(made)}"))
            shutil.copytree(holder.directory, made[-1])

        monkeypatch.setattr(holder.tier.store, name, watched)

    watch("put_commit")
    watch("rewrite")
    return made


def keep_newest(holder: StorageNode, but: tuple[str, ...]) -> None:
    """Set retention to one message for all topics except those in ``but``."""
    for topic in TOPICS:
        if topic not in but:
            holder.engine.topic_put(topic, {"retention": {"count": 1}})
    holder.engine.end_tick(holder.now_ns)
    holder.tier.committer.wake()


# --- Pruning and backfill ---


async def test_pruning_leaves_three_copies_and_backfill_restores_the_same_bytes(
    holders: StorageCluster,
) -> None:
    before = {name: holders[name].log() for name in NAMES}
    used = holders["a"].tier.store.used_bytes()
    await holders.settle()
    assert holders.copies() == {3}
    assert holders["a"].tier.store.used_bytes() < used * (len(KEPT) + 2) / len(TOPICS)
    for name in NAMES:
        require_counted(holders[name])
        assert holders[name].tier.store.state_get(FORMAT_STATE) == counter(FORMAT_SHARDED)
        assert not await holders[name].tier.is_replayable()
        assert await holders[name].reads_all()
        await holders[name].assert_intact()

    holders.agree("abc")
    assert holders["a"].tier.stats().lacking_slots == len(PRUNED)
    await holders.settle()
    for name in "abc":
        assert holders[name].log() == before[name]
        assert list(holders[name].tier.store.state_iter(b"shed:")) == []
        assert holders[name].tier.stats().lacking_slots == 0
        await holders[name].assert_intact()


async def test_pruning_survives_a_restart(holders: StorageCluster) -> None:
    await holders.settle()
    stored = holders["a"].stored()
    a = await holders.restart("a")
    asked_count = holders.asked_count
    await a.round()
    assert holders.asked_count == asked_count
    assert not a.tier.windows.has_pruning_run
    assert a.stored() == stored
    require_counted(a)
    await a.publish(PRUNED[0], 1)
    await a.tier.evict_memory()
    assert await a.read(PRUNED[0]) == ([*range(COUNT + 1)], [])
    await a.assert_intact()


@pytest.mark.parametrize("is_refill", [False, True])
async def test_crash_at_any_transaction_allows_both_pruning_and_backfill(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch, is_refill: bool
) -> None:
    before = holders["a"].log()
    if is_refill:
        await holders["a"].round()
        holders.agree("abc")
    crashes = crashes_of(holders["a"], monkeypatch)
    await holders["a"].round()
    assert len(crashes) >= 9
    for number, directory in enumerate(crashes[:]):
        a = await holders.restart("a", directory)
        require_counted(a)
        await a.assert_intact()
        if number % 2:
            holders.agree(NAMES)
            await a.round()
            assert len(a.stored()) == COUNT * len(KEPT)
        holders.agree("abc")
        await a.round()
        assert (a.log(), bool(a.tier.pruned)) == (before, False)


async def test_pruning_is_retried_after_a_full_disk(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise DiskFull("no room")

    a = holders["a"]
    with monkeypatch.context() as patch:
        patch.setattr(LogStore, "rewrite", refuse)
        await a.round()
    assert pruned_ranges(a) == []
    require_counted(a)
    await a.round()
    assert len(a.stored()) == COUNT * len(KEPT)


# --- Preconditions ---


@pytest.mark.parametrize("why", ["silent", "unsound", "other table", "has shed", "behind"])
async def test_pruning_needs_three_confirmations_under_the_same_slot_table(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    a, doubted = holders["a"], retaining_nodes(PRUNED[0])[-1]
    other = holders[doubted]
    if why == "silent":
        holders.silent.add(doubted)
    elif why == "unsound":
        other.is_sound = False
    elif why == "other table":
        holders.agree(NAMES, told=doubted)
    elif why == "has shed":
        monkeypatch.setattr(
            other.tier, "pruned", type("PrunedWindows", (), {"slots": PRUNED_SLOTS})
        )
    else:
        # The peer has the topic's config record but only part of the first window.
        monkeypatch.setattr(other, "kept_ends", lambda: dict.fromkeys(range(4_096), COUNT // 3))
    await a.round()
    gone = [topic for topic in PRUNED if doubted not in retaining_nodes(topic)]
    assert gone
    assert a.pruned_slots == slots_of(slot_of(topic, 0) for topic in gone)
    assert len(a.stored()) == COUNT * (len(TOPICS) - len(gone))


async def test_confirmations_for_an_outdated_slot_table_are_ignored(
    holders: StorageCluster,
) -> None:
    async def change(_asker: str, _asked: str) -> None:
        holders.agree("abc", told="a")

    holders.before = change
    await holders["a"].round()
    assert holders.asked_count == 4
    assert not holders["a"].tier.pruned


@pytest.mark.parametrize(
    ("names", "level"), [("abc", 7), ("bcde", 7), (NAMES, FEATURE_STORAGE_NODES)], ids=str
)
async def test_ineligible_nodes_do_not_prune(
    holders: StorageCluster, names: str, level: int
) -> None:
    for name in NAMES:
        holders[name].state = state_of(name, names, 2, level)
    await holders["a"].round()
    assert (holders.asked_count, bool(holders["a"].tier.pruned)) == (0, False)


async def test_recent_data_is_pruned_only_when_space_is_low(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    a.now_ns = NOW + 600 * SECOND
    await a.round()
    assert not a.tier.pruned
    monkeypatch.setattr(LogMaintenance, "state", "warning")
    await a.round()
    assert a.pruned_slots == PRUNED_SLOTS


async def test_nearly_full_disk_is_not_backfilled(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    await a.round()
    holders.agree("abc")
    monkeypatch.setattr(LogMaintenance, "state", "refusing")
    await a.round()
    assert (a.tier.stats().lacking_slots, len(a.stored())) == (len(PRUNED), COUNT * len(KEPT))


async def test_cancelled_round_stops_even_if_a_backfill_is_due(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await holders.settle()
    # With four nodes ``a`` must backfill, and after the restart it first tries to prune.
    a = await holders.restart("a")
    holders.agree("abcd")
    is_waiting = asyncio.Event()

    async def hang(*_: object) -> None:
        is_waiting.set()
        await asyncio.Event().wait()

    holders.silent = set(NAMES)
    monkeypatch.setattr(a.tier.pruner, "_prune", hang)
    assert a.tier.pruner.lacking
    task = asyncio.create_task(a.round())
    await is_waiting.wait()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
async def test_three_copies_remain_under_delayed_membership_changes(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Rounds run concurrently, and tables or reachability may change between any two requests.

    Placement is randomized, because on the ring a slot's first three nodes would never prune it.
    """
    rng, tables = Random(seed), [(NAMES, 1)]
    known, fewest = dict.fromkeys(NAMES, 0), set[int]()

    @cache
    def retained_slots_by_node(names: frozenset[str]) -> dict[str, int]:
        named = {slot_of(topic, 0): rng.sample(sorted(names), 3) for topic in TOPICS}
        return {name: slots_of(slot for slot in named if name in named[slot]) for name in names}

    def tell(name: str, at: int) -> None:
        known[name] = at
        holders[name].state = state_of(name, *tables[at])

    async def stir(_asker: str, _asked: str) -> None:
        if rng.random() < 0.03:
            name = rng.choice(NAMES)
            tell(name, rng.randrange(known[name], len(tables)))
        if rng.random() < 0.02:
            holders.silent = set(rng.sample(NAMES, rng.randrange(2)))

    monkeypatch.setattr(
        "sprawl.cluster.history_placement.retained_slots_by_node", retained_slots_by_node
    )
    holders.before = stir
    for step in range(30):
        if step % 3 == 0:
            names = "".join(sorted(rng.sample(NAMES, rng.choice((3, 4, 4, 4, 4, 5, 5)))))
            tables.append((names, len(tables) + 1))
        for name in rng.sample(NAMES, 4):
            tell(name, len(tables) - 1)
        await asyncio.gather(*(holders[name].round() for name in rng.sample(NAMES, 2)))
        fewest.add(min(holders.copies()))
    assert min(fewest) == 3
    holders.before, holders.silent, holders.epoch = None, set(), len(tables)
    holders.agree(NAMES)
    await holders.settle()
    assert holders.copies() == {3}
    for name in NAMES:
        require_counted(holders[name])


# --- Failed backfills ---


async def test_backfill_waits_for_an_unreachable_peer(
    holders: StorageCluster, caplog: pytest.LogCaptureFixture
) -> None:
    await holders.settle()
    a, (*gone, last) = holders["a"], retaining_nodes(PRUNED[0])
    left = "".join(name for name in NAMES if name not in gone)
    holders.agree(left, members=left)
    holders.silent = {last}
    await a.round()
    assert a.tier.pruner.lacking >> slot_of(PRUNED[0], 0) & 1
    assert f"node {last} may have it" in caplog.text
    assert a.tier.corruption.count == 0
    holders.silent = set()
    await a.round()
    assert len(a.stored()) == COUNT * len(TOPICS)


async def test_lost_batches_are_reported_and_do_not_block_backfill(holders: StorageCluster) -> None:
    await holders.settle()
    a = holders["a"]
    left = "".join(name for name in NAMES if name not in retaining_nodes(PRUNED[0]))
    holders.agree(left, members=left)
    await a.round()
    lost = [topic for topic in PRUNED if retaining_nodes(topic) == retaining_nodes(PRUNED[0])]
    assert (a.tier.pruner.lacking, a.tier.corruption.count) == (0, COUNT * len(lost))
    # A snapshot from another node could not repair this.
    assert a.tier.corruption.own_count == 0
    assert await a.reads_all(topic for topic in TOPICS if topic not in lost)


async def test_slots_are_backfilled_for_an_upload_and_pruned_again(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    first_lsn, slots = a.tier.windows.all[0].first_lsn, [slot_of(PRUNED[0], 0)]
    holders.silent = set(NAMES)
    with pytest.raises(Unavailable, match="may have it"):
        async with a.tiering.unpruned(first_lsn, slots):
            pass
    holders.silent = set()
    async with a.tiering.unpruned(first_lsn, slots):
        assert len(a.stored()) == COUNT * len(KEPT) + COUNT // 3
    await a.round()
    assert len(a.stored()) == COUNT * len(KEPT)
    require_counted(a)


# --- Corruption ---


def overwrite(holder: StorageNode, database: Any, key: bytes, value: bytes, byte: int) -> None:
    flipped = bytearray(value)
    flipped[byte] ^= 0x10
    holder.tier.store.put_entries(database, [(key, bytes(flipped))])


def thin_piece(holder: StorageNode) -> tuple[bytes, bytes]:
    pieces = holder.tier.store.iter_pieces(holder.tier.windows.all[1].first_lsn)
    return next((key, value) for key, value in pieces if value[0] == 3 and len(value) > 2_000)


async def test_corruption_in_a_sparse_fragment_affects_only_one_batch(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    overwrite(a, "log", *thin_piece(a), -100)
    await a.tier.scrubber.round(1e12)
    (found,) = a.tier.corruption.listed
    assert (found.end - found.first, a.tier.corruption.own_count) == (1, 1)
    gaps = [gap for topic in TOPICS for gap in (await a.read(topic))[1]]
    assert gaps == [(found.first, found.end, "damaged")]


async def test_corrupt_run_table_is_not_mistaken_for_pruning(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    overwrite(a, "log", *thin_piece(a), 24)
    await a.tier.scrubber.round(1e12)
    listed = a.tier.corruption.listed
    reads = [await a.read(topic) for topic in TOPICS]
    assert sum(len(offsets) for offsets, _ in reads) == COUNT * len(TOPICS) - len(listed)
    assert sum(end - first for _, gaps in reads for first, end, _ in gaps) == len(listed) > 0
    holders.agree("abc")
    await a.round()
    assert a.tier.pruner.lacking


async def test_index_of_a_pruned_window_is_not_rebuilt(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    window = a.tier.windows.all[1]
    overwrite(a, "index", *next(a.tier.store.index_iter(window.first_lsn.to_bytes(8) + b"\1")), -1)
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.own_count) == (0, 1)
    # A gap would make readers skip data that other nodes still have.
    with pytest.raises(Unavailable):
        await a.read(PRUNED[0])
    crashed = shutil.copytree(a.directory, a.directory.with_name("crashed"))
    with pytest.raises(LogDamaged, match="no index for the pruned batches"):
        StorageNode(crashed, 3).open()


async def test_index_is_rebuilt_if_slots_are_marked_but_no_bytes_are_pruned(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    monkeypatch.setattr("sprawl.log.pruning.pruner.plan_step", lambda *_: None)
    await a.round()
    assert a.pruned_slots == PRUNED_SLOTS
    overwrite(a, "index", *next(a.tier.store.index_iter(bytes(8) + b"\1")), -1)
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.count) == (1, 0)


async def test_pruning_during_a_scrub_is_not_reported_as_corruption(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    monkeypatch.setattr("sprawl.log.store.LOG_STRETCH_BYTES", 1)
    monkeypatch.setattr("sprawl.log.scrub._PART_PIECES", 1)
    run = a.tier.scrubber._run

    async def between(work: Any) -> Any:
        found = await run(work)
        if not a.tier.pruned:
            await a.round()
        return found

    monkeypatch.setattr(a.tier.scrubber, "_run", between)
    await a.assert_intact()
    assert a.tier.pruned


# --- Retention and cleaning ---


async def test_retention_deletes_pruned_windows_without_contacting_peers(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    asked_count = holders.asked_count
    for topic in TOPICS:
        a.engine.topic_put(topic, {"retention": {"count": COUNT // 3}})
    await a.tier.maintenance.step()
    assert (a.tier.maintenance.dropped_windows, holders.asked_count) == (2, asked_count)
    await a.round()
    assert len(list(a.tier.store.state_iter(b"shed:"))) == 1
    first = COUNT - COUNT // 3
    assert await a.read(PRUNED[0]) == ([*range(first, COUNT)], [])


async def test_indexed_expiry_matches_entry_expiry(holders: StorageCluster) -> None:
    a = holders["a"]
    for topic_ttl_s in (0, 60, 10, 600):
        a.engine.topic_put("short", {"ttl_s": topic_ttl_s})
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
    told = [a.engine.last_expiry(a.tier.store.read_log(one.lsn, one.length)) for one in batches]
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
    dropped = []
    for _ in range(3):
        a.now_ns += 4_000 * SECOND
        await a.round()
        a.engine.sweep(a.now_ns)
        assert a.stored() == {}
        dropped.append(await a.tier.maintenance.step())
    assert dropped == [0, 0, 1]


async def test_pruning_and_cleaning_combine_across_crashes(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, quiet = holders["a"], (PRUNED[0], KEPT[0])
    await a.round()
    keep_newest(a, but=quiet)
    await a.tier.evict_memory()
    crashes = crashes_of(a, monkeypatch)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    for directory in crashes[:]:
        a = await holders.restart("a", directory)
        assert await a.reads_all(quiet)
        assert await a.tier.compact(60)
        await a.round()
        assert all(window.cleaned_bytes for window in a.tier.windows.all[:2])
        assert not {(one.topic_id, one.base) for one in a.batches(PRUNED_SLOTS)} & a.stored().keys()
        require_counted(a)
        await a.assert_intact()
        assert await a.reads_all(quiet)


async def test_cleaning_waits_until_live_batches_can_be_fetched(
    holders: StorageCluster,
) -> None:
    a = holders["a"]
    await a.round()
    keep_newest(a, but=PRUNED[:1])
    holders.silent = set(NAMES)
    assert await a.tier.compact(60)
    assert (a.tier.maintenance.cleaned_windows, a.tier.maintenance.dropped_windows) == (0, 0)
    holders.silent = set()
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    assert await a.reads_all(PRUNED[:1])


async def test_cleaning_succeeds_when_backfill_advances_the_start_offset(
    holders: StorageCluster,
) -> None:
    await holders.settle()
    a, quiet = holders["a"], (PRUNED[0], KEPT[0])
    keep_newest(a, but=quiet)
    for name in retaining_nodes(PRUNED[0]):
        await holders[name].give_up(PRUNED[0], COUNT - 1)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    assert await a.reads_all(KEPT[:1])


# --- Snapshots ---


async def test_quarantined_log_is_kept_if_its_replacement_is_pruned(
    holders: StorageCluster, tmp_path: Path
) -> None:
    await holders.settle()
    folder = tmp_path / "copy"
    (folder / "log.damaged").mkdir(parents=True)
    (folder / "log.damaged/data.mdb").write_bytes(b"the last copy")
    await copied(holders["a"], folder, nothing, start=2)
    install_copy(folder)
    await holders.restart(retaining_nodes(PRUNED[0])[0], folder)
    assert [file.read_bytes() for file in folder.glob("log.damaged.*/*")] == [b"the last copy"]


async def test_pruned_snapshot_is_rebalanced_and_its_source_stays_unchanged(
    holders: StorageCluster, tmp_path: Path
) -> None:
    await holders.settle()
    a, stored = holders["a"], holders["a"].stored()
    name, folder = retaining_nodes(PRUNED[0])[0], tmp_path / "copy"
    folder.mkdir()
    own = holders[name].stored()
    await copied(a, folder, nothing, start=2, is_strict=True)
    install_copy(folder)
    twin = await holders.restart(name, folder)
    assert twin.stored() == stored
    require_counted(twin)
    await twin.round()
    assert twin.stored() == own
    await twin.assert_intact()

    holders.agree("abc")

    async def between() -> None:
        if a.tier.snapshots.is_pinned:
            await a.round()

    (tmp_path / "next").mkdir()
    await copied(a, tmp_path / "next", between)
    assert a.stored() == stored
