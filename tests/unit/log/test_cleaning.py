"""Cleaning reclaims space and preserves live data through a crash at any point."""

import asyncio
import itertools
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import lmdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sprawl._native import (
    Engine,
    Page,
    Replicas,
    build_window,
    cut_log,
    decode_batches,
    topic_id_parse,
)
from sprawl.clock import SystemClock
from sprawl.errors import DiskFull, NotFound, SprawlError
from sprawl.log.cleanup import cleaning as cleaning_module
from sprawl.log.cleanup import maintenance as maintenance_module
from sprawl.log.cleanup.cleaning import Sparse, plan_cleaning
from sprawl.log.index.checkpoint import slot_states, states_of_window
from sprawl.log.index.windows import Window, Windows, window_of
from sprawl.log.read.pages import ColdWant, Want, read_parts
from sprawl.log.recovery.scan import corrupt_ranges
from sprawl.log.startup import open_tier
from sprawl.log.store.boot_records import Starts
from sprawl.log.store.log_store import (
    FRAGMENT_HEADER_BYTES,
    Cleaned,
    LogStore,
    counter_of,
    epoch_of,
)
from sprawl.log.tier import DiskTier
from sprawl.log.tiering_source import TieringSource
from sprawl.node.replica_storage import replay
from sprawl.upgrade.pruning.pruned_log import PrunedLog
from tests.models import envelope
from tests.models.log import TOPIC, envelopes

NOW = 1_700_000_000 * 1_000_000_000
SECOND = 1_000_000_000
KEPT = 7
"""The number of messages that the busy topic retains."""

Messages = dict[str, list[tuple[int, str]]]


def _new_engine(end_lsn: int, node_id: str = "n") -> Engine:
    return Engine(
        memory_bytes_max=1 << 22,
        chunk_bytes=1 << 14,
        dedup_keys_max=100,
        topics_max=100,
        seed=1,
        node_id=node_id,
        disk_lsn=end_lsn,
    )


def _fail(error: SprawlError) -> None:
    raise AssertionError(f"the disk failed: {error}")


@dataclass
class House:
    """A real engine and disk tier without a node. ``number`` is the boot number."""

    directory: Path
    number: int
    now_ns: int = NOW
    disk_bytes_max: int = 0
    cloud_age_s: float | None = None
    node_id: str = "n"
    engine: Engine = field(init=False)
    tier: DiskTier = field(init=False)
    marks: "asyncio.Queue[int]" = field(default_factory=asyncio.Queue)

    @property
    def tiering(self) -> TieringSource:
        return TieringSource(self.tier, self.engine.last_expiry)

    def open(self) -> None:
        starts = Starts(self.number, self.number - 1, was_clean=False)
        self.engine, self.tier = open_tier(
            self.directory,
            partial(_new_engine, node_id=self.node_id),
            starts,
            disk_bytes_max=self.disk_bytes_max,
            memory_bytes_max=1 << 22,
            memory_age_s=3_600,
            cloud_age_s=self.cloud_age_s,
            clock=SystemClock(),
            now_ns=lambda: self.now_ns,
            begin_time=lambda known_ns: max(known_ns, self.now_ns),
            failed=_fail,
            new_pruning=PrunedLog,
            replay=replay,
        )
        # No subscription holds back retention.
        Replicas(self.engine).mark_holds_loaded()
        self.tier.start(self)

    def synced(self, end_lsn: int, mark: int) -> None:
        self.engine.synced(end_lsn, mark)
        self.marks.put_nowait(mark)

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[[Want, Callable[[Page | None], None]], None],
    ) -> None:
        """Ignore the callbacks, because tests call the tier directly."""

    async def publish(self, topic: str, count: int, size: int = 2_000) -> None:
        """Publish ``count`` single-message batches and wait until they are synced."""
        mark = self.append(topic, count, size)
        while await self.marks.get() < mark:
            pass

    def append(self, topic: str, count: int, size: int = 2_000) -> int:
        """Publish without waiting for the sync, and return the commit mark."""
        for _ in range(count):
            self.now_ns += SECOND
            payload = f"{(self.now_ns - NOW) // SECOND}".ljust(size, ".")
            answer, _ = self.engine.publish_json(
                topic, b'{"payload":"%s"}' % payload.encode(), self.now_ns
            )
            assert b'"offset"' in answer, answer
            mark = self.engine.mark()
            self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()
        return mark

    def held(self, topic: str) -> dict[str, Any]:
        info: Any = self.engine.topic_get(topic)
        (part,) = info["partitions"]
        return {"id": info["topic_id"], **part}

    async def messages(self, *topics: str) -> Messages:
        """Read all messages of ``topics`` from disk, asserting that none is corrupt."""
        return {topic: await self.tier.pool.run(lambda: self._read(topic)) for topic in topics}  # noqa: B023

    def _read(self, topic: str) -> list[tuple[int, str]]:
        held, found = self.held(topic), []
        topic_id = topic_id_parse(held["id"])
        assert topic_id is not None
        at, end = held["low_offset"], held["high_offset"]
        while at < end:
            want = (topic_id, 0, at, 0, end, 0)
            page = read_parts(
                self.tier.store,
                self.tier.windows,
                want,
                None,
                1 << 20,
                note=self.tier.corruption.note,
            )
            assert not isinstance(page, ColdWant)
            assert page.gaps == [] and page.sound == page.data
            for data in page.sound:
                _, batch = envelope.check(data)
                found += [(r[0], (r[3] or b"").decode().rstrip(".")) for r in decode_batches(batch)]
            at = page.end
        return [message for message in found if message[0] >= held["low_offset"]]

    async def assert_intact(self) -> None:
        """Assert that neither the recovery scan nor the scrubber finds corruption."""
        for window in self.tier.windows.all:
            found = await self.tier.pool.run(
                lambda: corrupt_ranges(self.tier.store, window.first_lsn, window.end_lsn)  # noqa: B023
            )
            assert found == []
        await self.tier.scrubber.round(1e12)
        assert (self.tier.corruption.count, self.tier.scrubber.rebuilt_count) == (0, 0)


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Path]:
    """Collect a copy of the directory after each cleaning transaction, to simulate crashes."""
    made: list[Path] = []
    clean = LogStore.clean_window

    def watched(store: LogStore, *arguments: Any) -> Iterator[None]:
        for _ in clean(store, *arguments):
            made.append(tmp_path / f"crash-{len(made)}")
            shutil.copytree(store.path.parent, made[-1])
            yield

    monkeypatch.setattr(LogStore, "clean_window", watched)
    return made


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


async def _populated(directory: Path) -> House:
    """Create a log with a few live messages among many that exceed their retention."""
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("busy", {"retention": {"count": KEPT}})
    for number in range(3):
        await house.publish("busy", 100)
        await house.publish(f"quiet-{number}", 2)
        await house.publish("busy", 200)
        await house.publish("even", 10)
        await house.tier.evict_memory()
    await house.publish("busy", 200)
    await house.tier.evict_memory()
    assert len(house.tier.windows.all) == 4
    return house


async def test_live_message_does_not_pin_the_space_of_its_window(directory: Path) -> None:
    house = await _populated(directory)
    topics = ("busy", "even", "quiet-0", "quiet-1", "quiet-2")
    used = house.tier.store.used_bytes()
    assert await house.tier.compact(60)
    assert house.tier.store.used_bytes() < used / 5
    assert len(house.tier.windows.all) == 4
    found = await house.messages(*topics)
    assert {topic: len(messages) for topic, messages in found.items()} == {
        "busy": KEPT,
        "even": 30,
        "quiet-0": 2,
        "quiet-1": 2,
        "quiet-2": 2,
    }
    await house.assert_intact()
    cleaned = house.tier.maintenance.cleaned_windows
    assert cleaned >= 3
    # Cleaned windows are not cleaned again.
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows == cleaned
    assert await house.tier.stop()


async def test_bit_flip_in_a_final_cleaned_marker_does_not_move_the_log_end(
    directory: Path,
) -> None:
    """The log ends in a cleaned range, which is stored as a header-only fragment."""
    house = House(directory, 1)
    house.open()
    await house.publish("busy", 10)
    await house.tier.evict_memory()
    (window,) = house.tier.windows.all
    assert await house.tier.stop()
    with LogStore(directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        for _ in store.clean_window(plan_cleaning(store, Sparse(window, []))[0]):
            pass
        ((key, value),) = store.iter_fragments(0)
    assert len(value) == FRAGMENT_HEADER_BYTES
    for bit in range(8 * len(value)):
        flipped = bytearray(value)
        flipped[bit // 8] ^= 1 << bit % 8
        with lmdb.open(str(directory / "log"), max_dbs=3, map_size=1 << 30) as environment:
            log = environment.open_db(b"log")
            with environment.begin(write=True) as txn:
                txn.put(key, bytes(flipped), db=log)
        with LogStore(directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
            assert store.ends()[1] == window.end_lsn, f"bit {bit}"


async def test_a_crash_after_any_transaction_loses_nothing(
    directory: Path, steps: list[Path]
) -> None:
    house = await _populated(directory)
    topics = ("busy", "even", "quiet-0", "quiet-1", "quiet-2")
    assert await house.tier.compact(60)
    expected = await house.messages(*topics)
    held = {topic: house.held(topic) for topic in topics}
    used = house.tier.store.used_bytes()
    assert await house.tier.stop()
    assert len(steps) >= 3 * 3
    for left in [*steps]:
        again = House(left, 2, now_ns=house.now_ns)
        again.open()
        assert await again.messages(*topics) == expected
        assert {topic: again.held(topic) for topic in topics} == held
        await again.assert_intact()
        # Cleaning resumes after the crash.
        assert await again.tier.compact(60)
        assert again.tier.store.used_bytes() < used * 1.1
        assert await again.messages(*topics) == expected
        await again.assert_intact()
        # Offsets are not reused.
        await again.publish("busy", 1)
        await again.tier.evict_memory()
        ((offset, _),) = (await again.messages("busy"))["busy"][-1:]
        assert offset >= held["busy"]["high_offset"]
        assert await again.tier.stop()
        shutil.rmtree(left)


async def test_cleaning_resets_the_deletion_scan(
    directory: Path,
) -> None:
    house = House(directory, 1)
    house.open()
    topics = [f"t-{n}" for n in range(6)]
    for topic in topics:
        house.engine.topic_put(topic, {"retention": {"count": 1}})
    # The scan runs in topic id order and stops at the first live batch.
    topics.sort(key=lambda topic: topic_id_parse(house.held(topic)["id"]) or 0)
    busy, quiet = topics[:3], topics[3:]
    for topic in busy:
        await house.publish(topic, 50)
    for topic in quiet:
        await house.publish(topic, 1)
    await house.tier.evict_memory()
    for topic in busy:
        await house.publish(topic, 1)
    await house.tier.evict_memory()
    for topic in quiet:
        assert await house.tier.compact(60)
        found = await house.messages(*quiet)
        assert [len(found[name]) for name in quiet] == [1] * len(quiet)
        assert house.tier.maintenance.cleaned_windows > 0
        assert house.tier.maintenance.dropped_windows == 0
        await house.publish(topic, 1)
        await house.tier.evict_memory()
    assert await house.tier.compact(60)
    assert house.tier.maintenance.dropped_windows > 0
    assert await house.tier.stop()


async def test_cleaning_on_a_full_disk_does_not_block_commits(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    house = await _populated(directory)
    expected = await house.messages("quiet-0", "even")

    def refuse(*_: object) -> None:
        raise DiskFull("no room left")

    with monkeypatch.context() as patched:
        patched.setattr(LogStore, "rewrite", refuse)
        assert await house.tier.compact(60)
        assert house.tier.maintenance.cleaned_windows == 0
        await house.publish("busy", 1)
        assert await house.messages("quiet-0", "even") == expected
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows >= 3
    assert await house.messages("quiet-0", "even") == expected
    assert await house.tier.stop()


async def test_cleaning_keeps_messages_that_expired_only_through_downtime(directory: Path) -> None:
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("short", {"ttl_s": 3_600})
    await house.publish("quiet", 1)
    await house.publish("short", 50)
    await house.tier.evict_memory()
    jumped_ns = house.now_ns + 30 * 86_400 * SECOND
    await house.tier.add_downtime(house.now_ns, jumped_ns)
    house.now_ns = jumped_ns
    house.engine.sweep(house.now_ns)
    assert await house.tier.compact(60)
    assert (house.held("short")["low_offset"], house.tier.maintenance.cleaned_windows) == (0, 0)
    # They are removed once the node has been running for their TTL.
    house.now_ns += 3_601 * SECOND
    house.engine.sweep(house.now_ns)
    assert await house.tier.compact(60)
    assert (house.held("short")["low_offset"], house.tier.maintenance.cleaned_windows) == (50, 1)
    assert await house.tier.stop()


async def test_purged_topic_stays_purged_after_a_crash(directory: Path, tmp_path: Path) -> None:
    house = House(directory, 1)
    house.open()
    await house.publish("quiet", 1)
    await house.publish("gone", 50)
    assert house.engine.topic_delete("gone", house.now_ns)
    await house.publish("quiet", 1)
    await house.tier.evict_memory()
    # The grace period ends without any append recording that time in the log.
    house.now_ns += 86_401 * SECOND
    house.engine.sweep(house.now_ns)
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows == 1
    shutil.copytree(directory, tmp_path / "crash")
    assert await house.tier.stop()
    again = House(tmp_path / "crash", 2, now_ns=house.now_ns)
    again.open()
    with pytest.raises(NotFound):
        again.engine.topic_undelete("gone")
    assert await again.tier.stop()


async def test_window_deletion_waits_for_an_index_rebuild(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    house = House(directory, 1)
    house.open()
    for _ in range(2):
        await house.publish("t", 10)
        await house.tier.evict_memory()
    window, left = house.tier.windows.all
    store, scrubber = house.tier.store, house.tier.scrubber
    is_building, is_dropped = asyncio.Event(), threading.Event()
    loop, build = asyncio.get_running_loop(), scrubber._built

    def built(*arguments: Any) -> Any:
        loop.call_soon_threadsafe(is_building.set)
        # This should time out. It gives a premature deletion the chance to happen.
        is_dropped.wait(0.5)
        return build(*arguments)

    monkeypatch.setattr(scrubber, "_built", built)
    monkeypatch.setattr(scrubber, "_has_bad_index", lambda found: found.first_lsn == 0)
    scrubbing = asyncio.create_task(scrubber.round(1e12))
    await is_building.wait()
    await house.tier.maintenance.release_to_cloud(window)
    is_dropped.set()
    await scrubbing
    assert scrubber.rebuilt_count == 1
    assert house.tier.maintenance.dropped_windows == 1
    assert house.tier.windows.all == (left,)
    assert await house.tier.pool.run(lambda: list(store.index_iter(bytes(8)))) == []
    assert await house.tier.stop()


async def test_uploaded_window_is_deleted_after_an_index_rebuild(
    directory: Path,
) -> None:
    house = House(directory, 1)
    house.open()
    for _ in range(2):
        await house.publish("t", 10)
        await house.tier.evict_memory()
    window, left = house.tier.windows.all
    # A rebuilt index lists fewer batches if some are corrupt.
    house.tier.windows.replace(window, replace(window, batches=9, records=9))
    await house.tier.maintenance.release_to_cloud(window)
    assert house.tier.windows.all == (left,)
    # Repeating the call must not delete the next window.
    await house.tier.maintenance.release_to_cloud(window)
    assert house.tier.windows.all == (left,)
    assert await house.tier.stop()


async def test_scrubber_discards_a_scan_that_overlapped_an_aborted_cleaning(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    house = await _populated(directory)

    def refuse(*_: object) -> None:
        raise DiskFull("no room left")

    async def bad_ranges(window: Window, _: float) -> list[tuple[int, int, str]]:
        if window.first_lsn > 0:
            return []
        # The scan sees an inconsistent mix of old and new fragments.
        with monkeypatch.context() as patched:
            patched.setattr(LogStore, "rewrite", refuse)
            assert await house.tier.compact(60)
        return [(window.first_lsn, window.end_lsn, "two states of one window")]

    monkeypatch.setattr(house.tier.scrubber, "_bad_ranges", bad_ranges)
    await house.tier.scrubber.round(1e12)
    assert house.tier.corruption.count == 0
    assert house.tier.maintenance.cleaned_windows == 0
    assert await house.tier.stop()


@pytest.mark.parametrize("discard", ["old", "new"])
async def test_cleaning_runs_before_dropping_or_rejecting_messages(
    directory: Path, monkeypatch: pytest.MonkeyPatch, discard: str
) -> None:
    # Make the incremental scan too slow to keep up.
    monkeypatch.setattr(maintenance_module, "CLEAN_VALUES_MAX", 1)
    house = House(directory, 1, disk_bytes_max=2 << 20)
    house.open()
    house.engine.topic_put("live", {"discard": discard})
    house.engine.topic_put("busy", {"discard": discard, "retention": {"count": 1}})
    await house.publish("live", 2)
    await house.tier.evict_memory()
    for _ in range(100):
        # Publish three times the size limit in total.
        await house.publish("busy", 30)
        await house.tier.evict_memory()
        await house.tier.maintain()
    assert house.held("live")["records"] == 2
    assert house.tier.maintenance.state in ("ok", "warning")
    assert house.tier.maintenance.dropped_windows == 0
    assert await house.tier.stop()


def test_deleting_an_older_window_does_not_lower_slot_sequences(directory: Path) -> None:
    whole = envelopes(4)
    lsns = [0, *itertools.accumulate(map(len, whole))]
    with LogStore(directory, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        windows = []
        for first in (0, 2):
            header, index = build_window(lsns[first], whole[first : first + 2], True)
            store.put_commit((), index)
            windows.append(window_of(header))
        older, newer = windows
        (cleaned,) = slot_states(store, newer).items()
        assert (counter_of(*cleaned), epoch_of(cleaned[1])) == (3, 1)
        store.state_put(dict([cleaned]))
        # The older window's sequence, 1, must not overwrite the checkpoint.
        assert cleaned[0] not in {
            n for states in states_of_window(store, older, bool) for n in states
        }


@dataclass(frozen=True)
class Batch:
    """A generated log entry. With ``ends_commit``, the next entry starts a new fragment."""

    value_bytes: int
    is_needed: bool
    ends_commit: bool


drawn_batches = st.builds(
    Batch, st.sampled_from([1, 400, 3_000, 90_000]), st.booleans(), st.integers(0, 3).map(bool)
)


@settings(max_examples=40, deadline=None)
@given(st.lists(drawn_batches, min_size=3, max_size=40), st.data())
def test_each_cleaning_step_keeps_the_log_and_open_readers_valid(
    batches: list[Batch], data: st.DataObject
) -> None:
    log = [envelopes(1, n, b"v" * batch.value_bytes)[0] for n, batch in enumerate(batches)]
    lsns = [0, *itertools.accumulate(map(len, log))]
    inner = st.integers(1, len(log) - 1)
    cuts = data.draw(st.lists(inner, min_size=2, max_size=2, unique=True).map(sorted))
    with (
        tempfile.TemporaryDirectory() as folder,
        LogStore(Path(folder), disk_bytes_max=0, is_new=True, clock=SystemClock()) as store,
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(cleaning_module, "CLEANED_FRAGMENTS_COUNT", 1)
        first = 0
        for n, batch in enumerate(batches):
            if batch.ends_commit or n == len(log) - 1:
                store.put_commit(cut_log(lsns[first], log[first : n + 1]))
                first = n + 1
        windows = Windows(store)
        for start, end in itertools.pairwise([0, *cuts, len(log)]):
            header, index = build_window(lsns[start], log[start:end], True)
            store.put_commit((), index)
            windows.append(window_of(header))
        window = windows.all[1]
        kept = [n for n in range(*cuts) if batches[n].is_needed]
        runs = [(lsns[n], lsns[n + 1]) for n in kept]
        there = [n for n in range(len(log)) if n in kept or not cuts[0] <= n < cuts[1]]

        reader = windows.batches(TOPIC, 0, 0)
        seen = [found.base // 2 for found in itertools.islice(reader, data.draw(inner))]
        cleaning, cleaned = plan_cleaning(store, Sparse(window, runs))
        for _ in range(2):
            # Cleaning is idempotent, so it can be retried after a full disk.
            for _ in store.clean_window(cleaning):
                assert corrupt_ranges(store, 0, lsns[-1]) == []
                assert store.ends() == (0, lsns[-1])
                for n in there:
                    assert store.read_log(lsns[n], len(log[n])) == log[n]
        windows.replace(window, cleaned)

        gone = [n for n in range(len(log)) if n not in there]
        assert cleaned.cleaned_bytes == sum(len(log[n]) for n in gone)
        for found in store.read_ranges([(lsns[n], len(log[n])) for n in gone]):
            assert isinstance(found, Cleaned)
        assert [found.base // 2 for found in windows.batches(TOPIC, 0, 0)] == there
        seen += [found.base // 2 for found in reader]
        assert seen == sorted(set(seen)) and set(there) <= set(seen)
