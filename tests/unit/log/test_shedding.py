"""Holders shed what three others have, and get back their share: whatever happens meanwhile, three copies stay."""

import asyncio
import shutil
from dataclasses import replace
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

import pytest

from sprawl._native import slot_of
from sprawl.cluster.control.commands import FEATURE_HOLDERS
from sprawl.errors import DiskFull, LogDamaged, Unavailable
from sprawl.log.maintenance import LogMaintenance
from sprawl.log.pruning.state import PrunedWindows
from sprawl.log.retention import indexed_expiry
from sprawl.log.snapshot.receive import install_copy
from sprawl.log.store import FORMAT, FORMAT_STATE, LogStore, Pruned, counter
from sprawl.model import slots_of
from tests.unit.log.holders import (
    COUNT,
    KEPT,
    NAMES,
    SHED,
    TOPICS,
    Holder,
    Holders,
    keepers,
    state_of,
)
from tests.unit.log.test_cleaning import NOW, SECOND
from tests.unit.log.test_copies import copied, nothing

SHED_SLOTS = slots_of(slot_of(topic, 0) for topic in SHED)


def shed_of(holder: Holder) -> list[Pruned]:
    """The positions that it lacks, by its log."""
    return [part for part in holder.tier.store.iter_log(0) if isinstance(part, Pruned)]


def require_counted(holder: Holder) -> None:
    """Its states name all that is missing, in memory and on disk."""
    stored = holder.stored()
    missing = slots_of(b.slot for b in holder.batches() if (b.topic_id, b.base) not in stored)
    size = sum(part.end_lsn - part.lsn for part in shed_of(holder))
    for lacks in (holder.tier.pruned, PrunedWindows(holder.tier.store)):
        assert (missing & ~lacks.slots, lacks.shed_bytes) == (0, size)


def crashes_of(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """What a crash after each transaction from now on leaves: copies of its directory, in order."""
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


def keep_newest(holder: Holder, but: tuple[str, ...]) -> None:
    """Retention leaves one message of each topic but these."""
    for topic in TOPICS:
        if topic not in but:
            holder.engine.topic_put(topic, {"retention": {"count": 1}})
    holder.engine.end_tick(holder.now_ns)
    holder.tier.committer.wake()


# --- There and back. ---


async def test_three_disks_keep_each_message_and_what_comes_back_lies_where_it_lay(
    holders: Holders,
) -> None:
    before = {name: holders[name].log() for name in NAMES}
    used = holders["a"].tier.store.used_bytes()
    await holders.settle()
    assert holders.copies() == {3}
    assert holders["a"].tier.store.used_bytes() < used * (len(KEPT) + 2) / len(TOPICS)
    for name in NAMES:
        require_counted(holders[name])
        assert holders[name].tier.store.state_get(FORMAT_STATE) == counter(FORMAT)
        assert not await holders[name].tier.is_replayable()
        assert await holders[name].reads_all()
        await holders[name].require_sound()

    holders.agree("abc")
    assert holders["a"].tier.figures().lacking_slots == len(SHED)
    await holders.settle()
    for name in "abc":
        assert holders[name].log() == before[name]
        assert list(holders[name].tier.store.state_iter(b"shed:")) == []
        assert holders[name].tier.figures().lacking_slots == 0
        await holders[name].require_sound()


async def test_what_is_shed_stays_so_after_a_start_and_the_log_goes_on(holders: Holders) -> None:
    await holders.settle()
    stored = holders["a"].stored()
    a = await holders.restart("a")
    asked_count = holders.asked_count
    await a.round()
    assert holders.asked_count == asked_count
    assert not a.tier.windows.has_pruning_run
    assert a.stored() == stored
    require_counted(a)
    await a.publish(SHED[0], 1)
    await a.tier.let_go()
    assert await a.read(SHED[0]) == ([*range(COUNT + 1)], [])
    await a.require_sound()


@pytest.mark.parametrize("is_refill", [False, True])
async def test_a_crash_between_any_two_transactions_leaves_a_log_that_goes_either_way(
    holders: Holders, monkeypatch: pytest.MonkeyPatch, is_refill: bool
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
        await a.require_sound()
        if number % 2:
            holders.agree(NAMES)
            await a.round()
            assert len(a.stored()) == COUNT * len(KEPT)
        holders.agree("abc")
        await a.round()
        assert (a.log(), bool(a.tier.pruned)) == (before, False)


async def test_a_disk_without_room_for_a_step_is_shed_later(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise DiskFull("no room")

    a = holders["a"]
    with monkeypatch.context() as patch:
        patch.setattr(LogStore, "rewrite", refuse)
        await a.round()
    assert shed_of(a) == []
    require_counted(a)
    await a.round()
    assert len(a.stored()) == COUNT * len(KEPT)


# --- When. ---


@pytest.mark.parametrize("why", ["silent", "unsound", "other table", "has shed", "behind"])
async def test_nothing_is_shed_unless_three_vouch_by_the_same_table(
    holders: Holders, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    a, doubted = holders["a"], keepers(SHED[0])[-1]
    other = holders[doubted]
    if why == "silent":
        holders.silent.add(doubted)
    elif why == "unsound":
        other.is_sound = False
    elif why == "other table":
        holders.agree(NAMES, told=doubted)
    elif why == "has shed":
        monkeypatch.setattr(other.tier, "pruned", type("PrunedWindows", (), {"slots": SHED_SLOTS}))
    else:
        # It has the topic's own record, and not all messages of the first window.
        monkeypatch.setattr(other, "kept_ends", lambda: dict.fromkeys(range(4_096), COUNT // 3))
    await a.round()
    gone = [topic for topic in SHED if doubted not in keepers(topic)]
    assert gone
    assert a.shed_slots == slots_of(slot_of(topic, 0) for topic in gone)
    assert len(a.stored()) == COUNT * (len(TOPICS) - len(gone))


async def test_nothing_is_shed_by_words_of_a_table_that_has_passed_meanwhile(
    holders: Holders,
) -> None:
    async def change(_asker: str, _asked: str) -> None:
        holders.agree("abc", told="a")

    holders.before = change
    await holders["a"].round()
    assert holders.asked_count == 4
    assert not holders["a"].tier.pruned


@pytest.mark.parametrize(
    ("names", "level"), [("abc", 7), ("bcde", 7), (NAMES, FEATURE_HOLDERS)], ids=str
)
async def test_one_of_three_one_that_is_no_holder_and_one_before_the_upgrade_shed_nothing(
    holders: Holders, names: str, level: int
) -> None:
    for name in NAMES:
        holders[name].state = state_of(name, names, 2, level)
    await holders["a"].round()
    assert (holders.asked_count, bool(holders["a"].tier.pruned)) == (0, False)


async def test_what_is_young_is_shed_only_for_want_of_room(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    a.now_ns = NOW + 600 * SECOND
    await a.round()
    assert not a.tier.pruned
    monkeypatch.setattr(LogMaintenance, "state", "warning")
    await a.round()
    assert a.shed_slots == SHED_SLOTS


async def test_a_window_whose_index_has_no_lifetimes_is_not_shed(holders: Holders) -> None:
    """By its index a message with a lifetime of its own would go when its topic says."""
    a = holders["a"]
    old, *later = a.tier.windows.all
    a.tier.windows.replace(old, replace(old, has_lifetimes=False))
    await a.round()
    assert [a.tier.pruned.is_pruned(window) for window in (old, *later)] == [False, True, True]


async def test_a_disk_that_refuses_refills_nothing(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    await a.round()
    holders.agree("abc")
    monkeypatch.setattr(LogMaintenance, "state", "refusing")
    await a.round()
    assert (a.tier.figures().lacking_slots, len(a.stored())) == (len(SHED), COUNT * len(KEPT))


async def test_a_round_that_is_cancelled_ends_although_a_refill_is_due(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    await holders.settle()
    # Of these four ``a`` gets more than it has; it is yet to find out that it has nothing to shed.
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
async def test_three_full_copies_remain_while_holders_change_and_each_hears_of_it_late(
    holders: Holders, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Rounds run side by side; between any two questions the table may change, or a node fall silent.

    By the ring the first three of five would never shed anything, so here other holders have wholly other shares.
    """
    rng, tables = Random(seed), [(NAMES, 1)]
    known, fewest = dict.fromkeys(NAMES, 0), set[int]()

    @cache
    def shares_of(names: frozenset[str]) -> dict[str, int]:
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

    monkeypatch.setattr("sprawl.cluster.history_placement.shares_of", shares_of)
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


# --- Refills that cannot be had. ---


async def test_a_refill_waits_for_a_silent_member_and_its_node_vouches_for_nothing_of_that(
    holders: Holders, caplog: pytest.LogCaptureFixture
) -> None:
    await holders.settle()
    a, (*gone, last) = holders["a"], keepers(SHED[0])
    left = "".join(name for name in NAMES if name not in gone)
    holders.agree(left, members=left)
    holders.silent = {last}
    await a.round()
    assert a.tier.pruner.lacking >> slot_of(SHED[0], 0) & 1
    assert f"node {last} may have it" in caplog.text
    assert a.tier.corruption.count == 0
    holders.silent = set()
    await a.round()
    assert len(a.stored()) == COUNT * len(TOPICS)


async def test_what_nobody_has_is_listed_and_holds_no_refill_up(holders: Holders) -> None:
    await holders.settle()
    a = holders["a"]
    left = "".join(name for name in NAMES if name not in keepers(SHED[0]))
    holders.agree(left, members=left)
    await a.round()
    lost = [topic for topic in SHED if keepers(topic) == keepers(SHED[0])]
    assert (a.tier.pruner.lacking, a.tier.corruption.count) == (0, COUNT * len(lost))
    # No copy of another log would mend that.
    assert a.tier.corruption.own_count == 0
    assert await a.reads_all(topic for topic in TOPICS if topic not in lost)


async def test_the_mover_has_its_slots_whole_and_they_are_shed_again_after_it(
    holders: Holders,
) -> None:
    a = holders["a"]
    await a.round()
    first_lsn, slots = a.tier.windows.all[0].first_lsn, [slot_of(SHED[0], 0)]
    holders.silent = set(NAMES)
    with pytest.raises(Unavailable, match="may have it"):
        async with a.tiering.whole(first_lsn, slots):
            pass
    holders.silent = set()
    async with a.tiering.whole(first_lsn, slots):
        assert len(a.stored()) == COUNT * len(KEPT) + COUNT // 3
    await a.round()
    assert len(a.stored()) == COUNT * len(KEPT)
    require_counted(a)


# --- Damage. ---


def overwrite(holder: Holder, database: Any, key: bytes, value: bytes, byte: int) -> None:
    flipped = bytearray(value)
    flipped[byte] ^= 0x10
    holder.tier.store.put_entries(database, [(key, bytes(flipped))])


def thin_piece(holder: Holder) -> tuple[bytes, bytes]:
    pieces = holder.tier.store.iter_pieces(holder.tier.windows.all[1].first_lsn)
    return next((key, value) for key, value in pieces if value[0] == 3 and len(value) > 2_000)


async def test_damage_inside_a_thin_piece_costs_its_batch_alone(holders: Holders) -> None:
    a = holders["a"]
    await a.round()
    overwrite(a, "log", *thin_piece(a), -100)
    await a.tier.scrubber.round(1e12)
    (found,) = a.tier.corruption.listed
    assert (found.end - found.first, a.tier.corruption.own_count) == (1, 1)
    gaps = [gap for topic in TOPICS for gap in (await a.read(topic))[1]]
    assert gaps == [(found.first, found.end, "damaged")]


async def test_a_thin_piece_whose_table_is_damaged_is_damage_and_not_taken_for_shed(
    holders: Holders,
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


async def test_the_index_of_a_shed_window_is_not_built_again_without_what_it_named(
    holders: Holders,
) -> None:
    a = holders["a"]
    await a.round()
    window = a.tier.windows.all[1]
    overwrite(a, "index", *next(a.tier.store.index_iter(window.first_lsn.to_bytes(8) + b"\1")), -1)
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.own_count) == (0, 1)
    # A gap would have readers pass over all that the topic has on disk, and other nodes have it.
    with pytest.raises(Unavailable):
        await a.read(SHED[0])
    crashed = shutil.copytree(a.directory, a.directory.with_name("crashed"))
    with pytest.raises(LogDamaged, match="no index for what it has shed"):
        Holder(crashed, 3).open()


async def test_an_index_is_built_again_where_slots_count_as_shed_and_no_byte_is(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = holders["a"]
    monkeypatch.setattr("sprawl.log.pruning.pruner.plan_step", lambda *_: None)
    await a.round()
    assert a.shed_slots == SHED_SLOTS
    overwrite(a, "index", *next(a.tier.store.index_iter(bytes(8) + b"\1")), -1)
    await a.tier.scrubber.round(1e12)
    assert (a.tier.scrubber.rebuilt_count, a.tier.corruption.count) == (1, 0)


async def test_a_window_that_is_shed_while_the_scrubber_reads_it_is_no_damage(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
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
    await a.require_sound()
    assert a.tier.pruned


# --- Retention and cleaning. ---


async def test_retention_drops_shed_windows_with_their_states_and_asks_nobody(
    holders: Holders,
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
    assert await a.read(SHED[0]) == ([*range(first, COUNT)], [])


async def test_the_index_tells_when_a_batch_is_over_as_its_bytes_do(holders: Holders) -> None:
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
    await a.tier.let_go()
    named = a.batches(slots_of([slot_of("short", 0)]))
    place = named[0].topic_id, 0
    batches = list(a.tier.windows.batches(*place, 0))
    told = [a.engine.last_expiry(a.tier.store.read_log(one.lsn, one.length)) for one in batches]
    assert [indexed_expiry(a.tier.windows, a.engine, place, one) for one in batches] == told
    assert None in told and len(set(told)) > 10


async def test_a_shed_window_goes_when_its_last_message_is_over_and_not_before(
    tmp_path: Path, holders: Holders
) -> None:
    (tmp_path / "new").mkdir()
    assert await holders["a"].tier.stop()
    a = holders.start("a", tmp_path / "new", 1)
    for ttl_s in (5_000, 9_000):
        a.engine.publish_json(SHED[0], b'{"payload":"x","ttl_s":%d}' % ttl_s, a.now_ns)
        a.engine.end_tick(a.now_ns)
    a.tier.committer.wake()
    await a.tier.let_go()
    dropped = []
    for _ in range(3):
        a.now_ns += 4_000 * SECOND
        await a.round()
        a.engine.sweep(a.now_ns)
        assert a.stored() == {}
        dropped.append(await a.tier.maintenance.step())
    assert dropped == [0, 0, 1]


async def test_a_shed_window_is_cleaned_and_a_cleaned_one_shed_whatever_the_moment_of_a_crash(
    holders: Holders, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, quiet = holders["a"], (SHED[0], KEPT[0])
    await a.round()
    keep_newest(a, but=quiet)
    await a.tier.let_go()
    crashes = crashes_of(a, monkeypatch)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    for directory in crashes[:]:
        a = await holders.restart("a", directory)
        assert await a.reads_all(quiet)
        assert await a.tier.compact(60)
        await a.round()
        assert all(window.cleaned_bytes for window in a.tier.windows.all[:2])
        assert not {(one.topic_id, one.base) for one in a.batches(SHED_SLOTS)} & a.stored().keys()
        require_counted(a)
        await a.require_sound()
        assert await a.reads_all(quiet)


async def test_a_window_is_not_cleaned_while_what_stays_of_it_cannot_be_had(
    holders: Holders,
) -> None:
    a = holders["a"]
    await a.round()
    keep_newest(a, but=SHED[:1])
    holders.silent = set(NAMES)
    assert await a.tier.compact(60)
    assert (a.tier.maintenance.cleaned_windows, a.tier.maintenance.dropped_windows) == (0, 0)
    holders.silent = set()
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    assert await a.reads_all(SHED[:1])


async def test_a_window_is_cleaned_although_its_refill_finds_that_less_stays(
    holders: Holders,
) -> None:
    await holders.settle()
    a, quiet = holders["a"], (SHED[0], KEPT[0])
    keep_newest(a, but=quiet)
    for name in keepers(SHED[0]):
        await holders[name].give_up(SHED[0], COUNT - 1)
    assert await a.tier.compact(60)
    assert a.tier.maintenance.cleaned_windows == 2
    assert await a.reads_all(KEPT[:1])


# --- Copies. ---


async def test_a_damaged_log_stays_where_the_copy_in_its_place_lacks_something(
    holders: Holders, tmp_path: Path
) -> None:
    await holders.settle()
    folder = tmp_path / "copy"
    (folder / "log.damaged").mkdir(parents=True)
    (folder / "log.damaged/data.mdb").write_bytes(b"the last copy")
    await copied(holders["a"], folder, nothing, start=2)
    install_copy(folder)
    await holders.restart(keepers(SHED[0])[0], folder)
    assert [file.read_bytes() for file in folder.glob("log.damaged.*/*")] == [b"the last copy"]


async def test_a_copy_lacks_the_same_and_gets_its_own_share_and_nothing_changes_meanwhile(
    holders: Holders, tmp_path: Path
) -> None:
    await holders.settle()
    a, stored = holders["a"], holders["a"].stored()
    name, folder = keepers(SHED[0])[0], tmp_path / "copy"
    folder.mkdir()
    own = holders[name].stored()
    await copied(a, folder, nothing, start=2, is_strict=True)
    install_copy(folder)
    twin = await holders.restart(name, folder)
    assert twin.stored() == stored
    require_counted(twin)
    await twin.round()
    assert twin.stored() == own
    await twin.require_sound()

    holders.agree("abc")

    async def between() -> None:
        if a.tier.snapshots.is_pinned:
            await a.round()

    (tmp_path / "next").mkdir()
    await copied(a, tmp_path / "next", between)
    assert a.stored() == stored
