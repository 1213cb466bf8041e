"""Cleaning reclaims space and preserves live data through a crash at any point."""

import asyncio
import itertools
import shutil
import tempfile
import threading
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sprawl._native import (
    build_window,
    topic_id_parse,
)
from sprawl.errors import DiskFull, NotFound
from sprawl.log.checkpoint.records import slot_states, states_of_windows
from sprawl.log.cleanup import cleaning as cleaning_module
from sprawl.log.cleanup.cleaning import Reclaimable, stage_cleaning
from sprawl.log.index.windows import Windows, window_of
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Cleaned
from sprawl.log.store.state_store import counter_epoch, decode_counter
from sprawl.system.clock import SystemClock
from tests.models.log import TOPIC, envelopes
from tests.support.storage.local import (
    SECOND,
    Storage,
    directory,
    steps,
)
from tests.support.storage.payloads import PAYLOAD_STORE, corrupt_ranges, use_small_rewrites

__all__ = ["directory", "steps"]  # fixtures

KEPT = 7
"""The number of messages that the busy topic retains."""


async def _populated(directory: Path) -> Storage:
    """Create a log with a few live messages among many that exceed their retention."""
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("busy", {"retention": {"count": KEPT}})
    for number in range(3):
        await storage.publish("busy", 100)
        await storage.publish(f"quiet-{number}", 2)
        await storage.publish("busy", 200)
        await storage.publish("even", 10)
        await storage.tier.evict_memory()
    await storage.publish("busy", 200)
    await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) == 4
    return storage


async def test_a_purge_frees_space_if_the_log_filled_since_the_last_round(directory: Path) -> None:
    storage = Storage(directory, 1)
    storage.open()
    # Window boundaries depend on timing. Short runs leave every window about half live.
    for topic in ("purged", "kept") * 20:
        await storage.publish(topic, 30)
    await storage.tier.evict_memory()
    storage.engine.topics.purge("purged", [600])
    await storage.publish("kept", 1)
    maintenance = storage.tier.maintenance
    assert await storage.tier.compact(60)
    assert maintenance.cleaner.cleaned_windows == 0, (
        "half of the window is live, and there is space"
    )

    maintenance.limit._configured_bytes = maintenance.limit.used_bytes * 100 // 93
    maintenance.limit.used_bytes = 0
    assert await storage.tier.compact(60)
    assert maintenance.cleaner.cleaned_windows > 0
    assert await storage.tier.stop()


async def test_live_message_does_not_pin_the_space_of_its_window(directory: Path) -> None:
    storage = await _populated(directory)
    topics = ("busy", "even", "quiet-0", "quiet-1", "quiet-2")
    used = storage.tier.store.used_bytes()
    assert await storage.tier.compact(60)
    assert storage.tier.store.used_bytes() < used / 5
    assert len(storage.tier.windows.all) == 4
    found = await storage.messages(*topics)
    assert {topic: len(messages) for topic, messages in found.items()} == {
        "busy": KEPT,
        "even": 30,
        "quiet-0": 2,
        "quiet-1": 2,
        "quiet-2": 2,
    }
    await storage.assert_intact()
    cleaned = storage.tier.maintenance.cleaner.cleaned_windows
    assert cleaned >= 3
    # Cleaned windows are not cleaned again.
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.cleaner.cleaned_windows == cleaned
    assert await storage.tier.stop()


@pytest.mark.long
async def test_a_crash_after_any_transaction_loses_nothing(
    directory: Path, steps: list[Path]
) -> None:
    storage = await _populated(directory)
    topics = ("busy", "even", "quiet-0", "quiet-1", "quiet-2")
    assert await storage.tier.compact(60)
    expected = await storage.messages(*topics)
    held = {topic: storage.held(topic) for topic in topics}
    used = storage.tier.store.used_bytes()
    assert await storage.tier.stop()
    assert len(steps) >= 3 * 2
    for left in [*steps]:
        again = Storage(left, 2, now_ns=storage.now_ns)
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
    storage = Storage(directory, 1)
    storage.open()
    topics = [f"t-{n}" for n in range(6)]
    for topic in topics:
        storage.engine.topics.put(topic, {"retention": {"count": 1}})
    # The scan runs in topic id order and stops at the first live batch.
    topics.sort(key=lambda topic: topic_id_parse(storage.held(topic)["id"]) or 0)
    busy, quiet = topics[:3], topics[3:]
    for topic in busy:
        await storage.publish(topic, 50)
    for topic in quiet:
        await storage.publish(topic, 1)
    await storage.tier.evict_memory()
    for topic in busy:
        await storage.publish(topic, 1)
    await storage.tier.evict_memory()
    for topic in quiet:
        assert await storage.tier.compact(60)
        found = await storage.messages(*quiet)
        assert [len(found[name]) for name in quiet] == [1] * len(quiet)
        assert storage.tier.maintenance.cleaner.cleaned_windows > 0
        assert storage.tier.maintenance.deleter.dropped_windows == 0
        await storage.publish(topic, 1)
        await storage.tier.evict_memory()
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.deleter.dropped_windows > 0
    assert await storage.tier.stop()


@pytest.mark.parametrize("step", ["stage_cleaning", "rewrite"])
async def test_cleaning_on_a_full_disk_does_not_block_commits(
    directory: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    storage = await _populated(directory)
    expected = await storage.messages("quiet-0", "even")

    def refuse(*_: object) -> None:
        raise DiskFull("no room left")

    with monkeypatch.context() as patched:
        patched.setattr(PAYLOAD_STORE, step, refuse)
        assert await storage.tier.compact(60)
        assert storage.tier.maintenance.cleaner.cleaned_windows == 0
        await storage.publish("busy", 1)
        assert await storage.messages("quiet-0", "even") == expected
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.cleaner.cleaned_windows >= 3
    assert await storage.messages("quiet-0", "even") == expected
    assert await storage.tier.stop()


async def test_ttl_indexes_count_towards_the_scan_limit(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("expiring", {"ttl_s": 3_600})
    for _ in range(6):
        await storage.publish("expiring", 50)
        await storage.tier.evict_memory()
    index, read_lsns = storage.tier.store.index, []
    read_values = index.values

    def record_values(first_lsn, section):
        for value in read_values(first_lsn, section):
            read_lsns.append(first_lsn)
            yield value

    monkeypatch.setattr(index, "values", record_values)
    monkeypatch.setattr(cleaning_module, "CLEAN_VALUES_MAX", 6)
    for rounds_count in range(1, 4):
        await storage.tier.maintenance.cleaner.clean(full_scan=False)
        assert len(read_lsns) == 6 * rounds_count
    assert set(read_lsns) == {window.first_lsn for window in storage.tier.windows.all}
    assert await storage.tier.stop()


async def test_cleaning_keeps_messages_that_expired_only_through_downtime(directory: Path) -> None:
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("short", {"ttl_s": 3_600})
    await storage.publish("quiet", 1)
    await storage.publish("short", 50)
    await storage.tier.evict_memory()
    jumped_ns = storage.now_ns + 30 * 86_400 * SECOND
    await storage.tier.checkpointer.add_downtime(storage.now_ns, jumped_ns)
    storage.now_ns = jumped_ns
    storage.engine.sweep(storage.now_ns)
    assert await storage.tier.compact(60)
    assert (
        storage.held("short")["low_offset"],
        storage.tier.maintenance.cleaner.cleaned_windows,
    ) == (0, 0)
    # They are removed once the node has been running for their TTL.
    storage.now_ns += 3_601 * SECOND
    storage.engine.sweep(storage.now_ns)
    assert await storage.tier.compact(60)
    assert (
        storage.held("short")["low_offset"],
        storage.tier.maintenance.cleaner.cleaned_windows,
    ) == (
        50,
        1,
    )
    assert await storage.tier.stop()


async def test_purged_topic_stays_purged_after_a_crash(directory: Path, tmp_path: Path) -> None:
    storage = Storage(directory, 1)
    storage.open()
    await storage.publish("quiet", 1)
    await storage.publish("gone", 50)
    assert storage.engine.topics.delete("gone", storage.now_ns)
    await storage.publish("quiet", 1)
    await storage.tier.evict_memory()
    # The grace period ends without any append recording that time in the log.
    storage.now_ns += 86_401 * SECOND
    storage.engine.sweep(storage.now_ns)
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.cleaner.cleaned_windows == 1
    shutil.copytree(directory, tmp_path / "crash")
    assert await storage.tier.stop()
    again = Storage(tmp_path / "crash", 2, now_ns=storage.now_ns)
    again.open()
    with pytest.raises(NotFound):
        again.engine.topics.undelete("gone")
    assert await again.tier.stop()


async def test_window_deletion_waits_for_an_index_rebuild(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    for _ in range(2):
        await storage.publish("t", 10)
        await storage.tier.evict_memory()
    window, left = storage.tier.windows.all
    store, scrubber = storage.tier.store, storage.tier.scrubber
    is_building, is_dropped = asyncio.Event(), threading.Event()
    loop, build = asyncio.get_running_loop(), scrubber._build_index

    def built(*arguments: Any) -> Any:
        loop.call_soon_threadsafe(is_building.set)
        # This should time out. It gives a premature deletion the chance to happen.
        is_dropped.wait(0.5)
        return build(*arguments)

    monkeypatch.setattr(scrubber, "_build_index", built)
    monkeypatch.setattr(scrubber, "_has_corrupt_index", lambda found: found.first_lsn == 0)
    scrubbing = asyncio.create_task(scrubber.round(1e12))
    await is_building.wait()
    await storage.tier.maintenance.release_to_cloud(window)
    is_dropped.set()
    await scrubbing
    assert scrubber.rebuilt_count == 1
    assert storage.tier.maintenance.deleter.dropped_windows == 1
    assert storage.tier.windows.all == (left,)
    assert await storage.tier.pool.run(lambda: list(store.index.items(bytes(8)))) == []
    assert await storage.tier.stop()


async def test_uploaded_window_is_deleted_after_an_index_rebuild(
    directory: Path,
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    for _ in range(2):
        await storage.publish("t", 10)
        await storage.tier.evict_memory()
    window, left = storage.tier.windows.all
    # A rebuilt index lists fewer batches if some are corrupt.
    storage.tier.windows.replace(window, replace(window, batches=9, records=9))
    await storage.tier.maintenance.release_to_cloud(window)
    assert storage.tier.windows.all == (left,)
    # Repeating the call must not delete the next window.
    await storage.tier.maintenance.release_to_cloud(window)
    assert storage.tier.windows.all == (left,)
    assert await storage.tier.stop()


@pytest.mark.long
@pytest.mark.parametrize("discard", ["old", "new"])
async def test_cleaning_runs_before_dropping_or_rejecting_messages(
    directory: Path, monkeypatch: pytest.MonkeyPatch, discard: str
) -> None:
    # Make the incremental scan too slow to keep up.
    monkeypatch.setattr(cleaning_module, "CLEAN_VALUES_MAX", 1)
    storage = Storage(directory, 1, disk_bytes_max=2 << 20)
    storage.open()
    storage.engine.topics.put("live", {"discard": discard})
    storage.engine.topics.put("busy", {"discard": discard, "retention": {"count": 1}})
    await storage.publish("live", 2)
    await storage.tier.evict_memory()
    for _ in range(100):
        # Publish three times the size limit in total.
        await storage.publish("busy", 30)
        await storage.tier.evict_memory()
        await storage.tier.maintain()
    assert storage.held("live")["records"] == 2
    assert storage.tier.maintenance.limit.state in ("ok", "warning")
    assert storage.tier.maintenance.deleter.dropped_windows == 0
    assert await storage.tier.stop()


def test_deleting_an_older_window_does_not_lower_slot_sequences(directory: Path) -> None:
    whole = envelopes(4)
    lsns = [0, *itertools.accumulate(map(len, whole))]
    with LogStore(directory, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        windows = []
        for first in (0, 2):
            header, index = build_window(lsns[first], whole[first : first + 2], True)
            store.put_index(index)
            windows.append(window_of(header))
        older, newer = windows
        (cleaned,) = slot_states(store, newer).items()
        assert (decode_counter(*cleaned), counter_epoch(cleaned[1])) == (3, 1)
        for both in ([older, newer], [newer, older]):
            assert dict([cleaned]) in states_of_windows(store, both, bool)
        store.state.put(dict([cleaned]))
        # The older window's sequence, 1, must not overwrite the checkpoint.
        assert cleaned[0] not in {
            n for states in states_of_windows(store, [older], bool) for n in states
        }


@dataclass(frozen=True)
class Batch:
    """A generated log entry. With ``ends_commit``, the next entry starts a new append."""

    value_bytes: int
    is_needed: bool
    ends_commit: bool


drawn_batches = st.builds(
    Batch, st.sampled_from([1, 400, 3_000, 90_000]), st.booleans(), st.integers(0, 3).map(bool)
)


@pytest.mark.medium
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
        use_small_rewrites(patched.setattr)
        first = 0
        for n, batch in enumerate(batches):
            if batch.ends_commit or n == len(log) - 1:
                store.payloads.append(lsns[first], log[first : n + 1])
                first = n + 1
        windows = Windows(store.index)
        for start, end in itertools.pairwise([0, *cuts, len(log)]):
            header, index = build_window(lsns[start], log[start:end], True)
            store.put_index(index)
            windows.append(window_of(header))
        window = windows.all[1]
        kept = [n for n in range(*cuts) if batches[n].is_needed]
        runs = [(lsns[n], lsns[n + 1]) for n in kept]
        there = [n for n in range(len(log)) if n in kept or not cuts[0] <= n < cuts[1]]

        reader = windows.batches(TOPIC, 0, 0)
        seen = [found.base // 2 for found in itertools.islice(reader, data.draw(inner))]
        cleaning, cleaned = stage_cleaning(store, Reclaimable(window, runs))
        for _ in store.clean_window(cleaning):
            assert corrupt_ranges(store.payloads, 0, lsns[-1]) == []
            assert store.payloads.bounds() == (0, lsns[-1])
            for n in there:
                assert store.payloads.read(lsns[n], len(log[n])) == log[n]
        windows.replace(window, cleaned)

        gone = [n for n in range(len(log)) if n not in there]
        assert cleaned.cleaned_bytes == sum(len(log[n]) for n in gone)
        for found in store.payloads.read_ranges([(lsns[n], len(log[n])) for n in gone]):
            assert isinstance(found, Cleaned)
        assert [found.base // 2 for found in windows.batches(TOPIC, 0, 0)] == there
        seen += [found.base // 2 for found in reader]
        assert seen == sorted(set(seen)) and set(there) <= set(seen)


async def test_a_pass_that_finds_nothing_pauses_the_scan(directory, monkeypatch):
    monkeypatch.setattr(cleaning_module, "CLEAN_PAUSE_BYTES", 1)
    storage = Storage(directory, 1)
    storage.open()
    await storage.publish("live", 100)
    await storage.tier.evict_memory()
    cleaner, passes = storage.tier.maintenance.cleaner, []
    find = cleaner._scan.find
    monkeypatch.setattr(cleaner._scan, "find", lambda limit, **_: passes.append(find(limit)))
    for _ in range(100):
        await cleaner.clean(full_scan=False)
    assert passes == [None] * 2
    await cleaner.clean(full_scan=True)
    await storage.tier.stop()
    assert passes == [None] * 3
