"""The storage tests fail with a planted bug, for the sharding hazards that are not simulated."""

from itertools import takewhile

import pytest

from sprawl.log import slot_drop, tiering_source
from sprawl.log.index import builder
from sprawl.log.index.windows import Windows
from sprawl.log.recovery import scan
from tests.unit.log import test_slot_drop

replicas = test_slot_drop.pair


async def test_reads_below_the_floor_are_detected(replicas, monkeypatch):
    monkeypatch.setattr(slot_drop, "filter_index", lambda *_: None)
    with pytest.raises(AssertionError):
        await test_slot_drop.test_slot_leaves_and_returns(replicas, restarts=False)


@pytest.mark.medium
async def test_recovery_that_ignores_the_floor_is_detected(replicas, monkeypatch):
    monkeypatch.setattr(scan, "finish_drop", lambda _store, windows, *_: windows)
    with pytest.raises(AssertionError):
        await test_slot_drop.test_drop_is_atomic_at_every_crash_point(replicas, monkeypatch)


async def test_deduplication_against_a_dropped_slot_is_detected(replicas, monkeypatch):
    monkeypatch.setattr(slot_drop, "dropped_partitions_state", lambda _partitions: {})
    with pytest.raises(AssertionError):
        await test_slot_drop.test_checkpoints_of_deleted_windows_are_dropped(replicas)


async def test_index_rebuild_that_ignores_the_floor_is_detected(replicas, monkeypatch):
    monkeypatch.setattr(builder, "dead_slots", lambda *_: 0)
    with pytest.raises(AssertionError):
        await test_slot_drop.test_rebuilt_indexes_honour_the_floor(replicas, is_reclaimed=False)


async def test_upload_below_the_floor_is_detected(replicas, monkeypatch):
    monkeypatch.setattr(tiering_source, "dead_ranges", lambda *_: [])
    with pytest.raises(AssertionError):
        await test_slot_drop.test_uploads_skip_the_bytes_of_dropped_slots(replicas)


async def test_time_seek_that_assumes_windows_in_time_order_is_detected(replicas, monkeypatch):
    def from_first_match(self, topic_id, partition, since_ns):
        older = len(list(takewhile(lambda window: window.newest_ns < since_ns, self.all)))
        for at, window in enumerate(self.all[older:]):
            batches = self._iter_batches(window, topic_id, partition, 0)
            yield from (one for one in batches if at or one.append_ns >= since_ns)

    monkeypatch.setattr(Windows, "batches_since", from_first_match)
    with pytest.raises(AssertionError):
        await test_slot_drop.test_time_seek_finds_old_entries_in_a_new_window(replicas)
