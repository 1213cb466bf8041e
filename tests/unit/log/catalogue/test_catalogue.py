"""The catalogue finds ranges, applies records in any grouping, and restores the engine's totals."""

import random
from itertools import chain
from types import SimpleNamespace
from unittest import mock

import pytest

from sprawl._native import SegmentManifest, build_segments, slot_of, topic_id_parse
from sprawl.cloud.commit.usage_tracking import (
    refresh_usage,
    rewrite_candidates,
    unreadable_candidates,
)
from sprawl.common.native_types import SettledPartition
from sprawl.errors import DiskFull
from sprawl.log.catalogue import slot_export
from sprawl.log.catalogue.conversion import convert_manifest_states
from sprawl.log.catalogue.engine_totals import (
    count_cloud_totals,
    has_due_expiries,
    load_cloud_totals,
    schedule_due_expiries,
)
from sprawl.log.catalogue.manifest_records import (
    MANIFEST_PART_KEY,
    next_revision_key,
    replacement_records,
    slot_records,
    states_of_records,
)
from sprawl.log.catalogue.schema import Segment
from sprawl.log.catalogue.segments import Catalogue, dropped_slots_state
from sprawl.log.catalogue.updates import overwriting_updates
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.unit.log.engine.world import NOW, SECOND, World, fresh

SLOT = slot_of("t", 0)
DAY_S = 86_400


class History:
    """Uploads of three messages of one partition each, a second apart."""

    def __init__(self, count, ttl_uploads=(), ttl_s=1000, pause_s=0):
        self.world, self.entries = World(), []
        self.world.engine.topics.put("t", {"partitions": 1})
        self.id = topic_id_parse(self.world.engine.topics.get("t")["topic_id"])
        self.topics = self.world.engine.topics.for_segment([self.id])
        for number in range(count):
            first_lsn = len(self.world.log)
            self.world.publish("t", 3, f',"ttl_s":{ttl_s}' if number in ttl_uploads else "")
            self.world.sync()
            self.world.now_ns += pause_s * SECOND
            self.entries.append(self.world.log[first_lsn:])
        self.manifests = [self.build(n, n + 1)[0] for n in range(count)]
        self.keys = [one.key for one in self.manifests]
        self.records = [r for one in self.manifests for r in slot_records(one.covers, [one])[0][1]]

    def build(self, first, end):
        _, [(encoded, data)] = build_segments(self.entries[first:end], self.topics)
        return SegmentManifest(encoded), bytes(data)

    def engine(self, start_offset=0):
        engine = fresh()
        engine.recovery.restore_topic(*self.world.engine.topics.states([self.id])[0])
        engine.recovery.restore_start_offset(self.id, 0, start_offset)
        return engine


@pytest.fixture
def store(tmp_path):
    with LogStore(
        tmp_path, disk_bytes_max=0, is_new=True, clock=SystemClock(), is_volatile=True
    ) as opened:
        yield opened


@pytest.fixture
def decompress():
    """Count the manifest parts that are read."""
    with mock.patch.object(
        Segment, "decompress", autospec=True, side_effect=Segment.decompress
    ) as spy:
        yield spy


def applied(store, records):
    catalogue = Catalogue(store)
    catalogue.apply(catalogue.plan(records, lambda sequences: dict.fromkeys(sequences, 0)))
    return catalogue


def parts_of(manifest, segment_number):
    key = MANIFEST_PART_KEY.pack(SLOT, manifest.covers[0][3], segment_number, 0)
    return [(key, part) for part in dict(manifest.slots(10_000))[SLOT]]


@pytest.mark.parametrize("ttl_uploads", [(), (4,)])
def test_a_recount_reads_only_the_first_and_last_part(store, decompress, ttl_uploads):
    history = History(10, ttl_uploads)
    catalogue = applied(store, history.records)
    assert len(catalogue.build_names()) == 10
    for start, end in ((0, 30), (4, 23), (3, 24), (7, 8)):
        decompress.reset_mock()
        totals = count_cloud_totals(catalogue, (SLOT, history.id, 0), start, end)
        assert sum(records for _, records, _ in totals) == end - start
        assert ttl_uploads or decompress.call_count <= 2


def test_lookups_and_startup_read_a_constant_number_of_parts(store, decompress):
    history = History(300)
    catalogue = applied(store, history.records)
    for offset in (0, 899, *random.sample(range(900), 20)):
        decompress.reset_mock()
        by_time = catalogue.find(SLOT, history.id, 0, 0, NOW + (offset + 1) * SECOND)
        assert catalogue.find(SLOT, history.id, 0, offset, 0) == by_time
        assert (by_time.key, decompress.call_count) == (history.keys[offset // 3], 2)
    assert catalogue.find(SLOT, history.id, 0, 900, 0) is None
    assert catalogue.find(SLOT, history.id, 0, 0, NOW + 901 * SECOND) is None
    decompress.reset_mock()
    load_cloud_totals(history.engine(100), catalogue, SLOT)
    assert decompress.call_count == 3
    assert catalogue.time_range == (NOW + SECOND, NOW + 900 * SECOND)
    assert catalogue.days() == ["2023-11-14"]


@pytest.mark.parametrize("ttl_uploads", [(), (3,), (2, 6), (7,), range(8)])
def test_summaries_give_the_engine_the_same_totals_as_all_ranges(store, ttl_uploads):
    history = History(8, ttl_uploads)
    catalogue = applied(store, history.records)
    for start_offset in range(26):
        with catalogue.writing() as writer:
            writer.move_start((SLOT, history.id, 0), random.randrange(26), 100)
        engines = expected, found = history.engine(start_offset), history.engine(start_offset)
        for _, part in history.records[::2]:
            expected.recovery.restore_cloud(part, (history.id, 0), 0)
        load_cloud_totals(found, catalogue, SLOT)
        for now_ns in (NOW + 30 * SECOND, NOW + 1011 * SECOND):
            for engine in engines:
                engine.sweep(now_ns)
            assert found.topics.get("t") == expected.topics.get("t")


def expire_until(engine, catalogue, now_ns):
    engine.sweep(now_ns)
    while has_due_expiries(engine):
        schedule_due_expiries(engine, catalogue)
    assert not engine.retention.expire()
    (partition,) = engine.topics.get("t")["partitions"]
    return partition["records"], partition["bytes"]


@pytest.mark.parametrize("ttl_uploads", [range(40), range(5, 40, 3), (39,), (0, 20)])
@pytest.mark.parametrize("start_offset", [0, 7])
def test_distant_expiries_are_loaded_when_they_are_due(
    store, decompress, ttl_uploads, start_offset
):
    history = History(40, ttl_uploads, ttl_s=50 * DAY_S, pause_s=DAY_S)
    catalogue = applied(store, history.records)
    expected, found = history.engine(start_offset), history.engine(start_offset)
    for _, part in history.records[::2]:
        expected.recovery.restore_cloud(part, (history.id, 0), 0)
    decompress.reset_mock()
    load_cloud_totals(found, catalogue, SLOT)
    assert decompress.call_count <= 4
    for elapsed_s in (49 * DAY_S, 55 * DAY_S + 17, 56 * DAY_S, 80 * DAY_S, 99 * DAY_S):
        # A snapshot page may be installed twice.
        load_cloud_totals(found, catalogue, SLOT)
        now_ns = NOW + elapsed_s * SECOND
        assert expire_until(found, catalogue, now_ns) == expire_until(expected, catalogue, now_ns)


def test_deferred_expiries_prevent_a_clock_jump():
    world = World()
    world.publish("t", 3, f',"ttl_s":{5 * DAY_S}')
    world.engine.sweep(world.now_ns)
    world.seal()
    world.move()
    assert world.engine.windows.due_expiries(6 * DAY_S * SECOND, 1)
    assert world.engine.retention.has_ttls()


def test_uploads_defer_their_distant_expiries(store):
    world = World()
    world.engine.topics.put("t", {"partitions": 1})
    for ttl_s in (10 * DAY_S, 5 * DAY_S, 60, 7 * DAY_S):
        world.publish("t", 3, f',"ttl_s":{ttl_s}')
        world.engine.sweep(world.now_ns)
        world.seal()
        world.move()
    records = [dict(slot_records(one.covers, [one]))[SLOT] for one, _ in world.segments]
    engine, catalogue = world.engine, applied(store, chain(*records))
    assert [offsets for _, offsets in engine.windows.due_expiries(6 * DAY_S * SECOND, 9)] == [
        (0, 6)
    ]
    assert expire_until(engine, catalogue, NOW + DAY_S * SECOND)[0] == 9
    engine.sweep(NOW + 6 * DAY_S * SECOND)
    assert engine.retention.expire(), "retention waits while expired records may still be counted"
    counts = [expire_until(engine, catalogue, NOW + d * DAY_S * SECOND)[0] for d in (6, 8, 11)]
    assert counts == [6, 3, 0]


def test_a_snapshot_sends_the_parts_of_a_segment_together(store, monkeypatch):
    world = World()
    for _ in range(5):
        for topic in "abc":
            world.publish(topic, 1)
        world.seal()
        world.move()
    uploads = [slot_records(one.covers, [one]) for one, _ in world.segments]
    catalogue = applied(store, [r for upload in uploads for _, records in upload for r in records])
    monkeypatch.setattr(slot_export, "SNAPSHOT_PAGE_ENTRIES_MAX", 3)
    positions = dict.fromkeys(catalogue.used_slots(), b"")
    for manifest, _ in world.segments[:4]:
        page, positions = slot_export.export_cloud_page(store, catalogue, positions)
        assert [SegmentManifest(part).key for _, (_, part) in page] == [manifest.key] * 3


@pytest.mark.parametrize("steps_per_window", [1, 2, 3, 4])
def test_merges_and_revisions_apply_once_in_any_grouping(store, steps_per_window):
    history = History(6)
    (first, _), (second, data) = history.build(1, 3), history.build(1, 5)
    key = next_revision_key(second.key, NOW)
    revised = SegmentManifest(second.rewrite(data, history.topics, [], key)[0])
    # The inputs of other slots make the record larger than one value. The clock goes back.
    inputs = [*history.keys[1:3], *(f"data/{n:070}" for n in range(400))]
    steps = [
        history.records,
        replacement_records(SLOT, NOW, inputs, parts_of(first, 1)),
        replacement_records(SLOT, NOW - 1, [first.key, *history.keys[3:5]], parts_of(second, 2)),
        parts_of(revised, 2),
    ]
    for at in range(0, len(steps), steps_per_window):
        catalogue = applied(store, sorted(dict(chain(*steps[at : at + steps_per_window])).items()))
    assert not any(catalogue.plan(step, lambda _: {}) for step in steps)
    found = [(one.key, one.first, one.last) for one in catalogue.ranges(SLOT, history.id, 0)]
    assert found == [(history.keys[0], 0, 2), (key, 3, 14), (history.keys[5], 15, 17)]
    sizes = [one.size for one in (history.manifests[0], revised, history.manifests[5])]
    assert (catalogue.segments_count, catalogue.stored_bytes) == (3, sum(sizes))


def test_an_interrupted_conversion_resumes_and_snapshots_get_the_same_parts(store, monkeypatch):
    history = History(300)
    store.state.put(states_of_records(history.records, 0))
    writes = [mock.DEFAULT, DiskFull("full")]
    with (
        mock.patch.object(store.state, "put", wraps=store.state.put, side_effect=writes),
        pytest.raises(DiskFull),
    ):
        convert_manifest_states(store, Catalogue(store))
    catalogue = Catalogue(store)
    assert 0 < catalogue.segments_count < 300
    convert_manifest_states(store, catalogue)
    assert not store.state.names(b"cold:")

    monkeypatch.setattr(slot_export, "SNAPSHOT_PAGE_ENTRIES_MAX", 100)
    exported, positions = [], {SLOT: b""}
    while positions:
        page, positions = slot_export.export_cloud_page(store, catalogue, positions)
        exported += [record for _, record in page]
    assert exported == history.records[::2] + history.records[-1:]


def test_a_snapshot_has_a_merge_that_precedes_its_watermark(store, monkeypatch):
    history, catalogue = History(3), Catalogue(store)
    # Only the first upload has left the disk.
    catalogue.apply(overwriting_updates(history.records[:2], 0))
    catalogue.apply(overwriting_updates(history.records[2:], 1 << 40))

    def page_at(position):
        page, position = slot_export.export_cloud_page(store, catalogue, position)
        return [record for _, record in page], position

    with monkeypatch.context() as patch:
        patch.setattr(slot_export, "SNAPSHOT_PAGE_ENTRIES_MAX", 1)
        first, position = page_at({SLOT: b""})
    assert (first, page_at(position)) == (history.records[:1], (history.records[1:2], {}))
    output, _ = history.build(1, 3)
    ((_, records),) = slot_records(output.covers, [output])
    applied(store, replacement_records(SLOT, NOW, history.keys[1:], records[:-1]))
    assert page_at(position) == (records, {})


def test_dropping_a_slot_leaves_nothing(store, monkeypatch):
    monkeypatch.setattr("sprawl.log.catalogue.segments.PARTS_PER_TRANSACTION", 4)
    catalogue = applied(store, History(10, range(5)).records)
    store.state.put(dropped_slots_state([SLOT]))
    while catalogue.has_dropped_slots():
        catalogue.remove_dropped_slots()
    assert store.state.names(b"cat:") == [b"cat:totals"]
    assert catalogue.segments_count == catalogue.stored_bytes == catalogue.totals.local_bytes == 0


async def test_usage_reads_only_the_segments_that_have_changed(store, decompress, monkeypatch):
    monkeypatch.setattr("sprawl.cloud.commit.usage_tracking.PARTS_PER_TRANSACTION", 2)
    history = History(20, [10])
    catalogue, keys = applied(store, history.records), history.keys

    async def refresh(start_offset, elapsed_s):
        """Return the parts read, the unreadable segments, and those with removed rows."""
        decompress.reset_mock()
        log = SimpleNamespace(
            engine=history.engine(start_offset),
            catalogue=catalogue,
            now_ns=lambda: NOW + elapsed_s * SECOND,
            disk=SimpleNamespace(run_transaction=mock.AsyncMock(side_effect=lambda step: step())),
        )
        assert await refresh_usage(log, {})
        reclaimable = rewrite_candidates(catalogue, is_full=True)
        assert catalogue.totals.reclaimable_bytes == sum(reclaimable.values())
        return decompress.call_count, {*unreadable_candidates(catalogue)}, {*reclaimable}

    assert await refresh(0, 100) == (0, set(), set())
    assert await refresh(13, 100) == (5, {*keys[:4]}, {*keys[:5]})
    assert await refresh(13, 1000) == (0, {*keys[:4]}, {*keys[:5]})
    assert await refresh(13, 1031) == (1, {*keys[:4]}, {*keys[:5], keys[10]})
    assert await refresh(15, 1040) == (2, {*keys[:5], keys[10]}, {*keys[:5], keys[10]})
    # A start offset that was not saved goes back at a restart.
    assert await refresh(0, 2000) == (5, {keys[10]}, {keys[10]})


async def test_usage_scans_a_settled_partition_only_after_a_change(store):
    history, scanned = History(20, []), {}
    catalogue = applied(store, history.records)
    with catalogue.reading() as reader:
        ((partition, _),) = reader.summaries()
    settled = SettledPartition(partition[1:], SLOT, 0, cloud_end=60, settled_end=60)
    engine = mock.Mock(wraps=history.engine(0))
    engine.settled.partitions = lambda: [settled]
    engine.settled.count = mock.Mock(return_value=0)
    log = SimpleNamespace(engine=engine, catalogue=catalogue, now_ns=lambda: NOW)

    async def count_ranges_visited():
        engine.settled.count.reset_mock()
        assert await refresh_usage(log, scanned)
        return engine.settled.count.call_count - 1

    assert [await count_ranges_visited() for _ in range(2)] == [20, 0]
    catalogue.apply([])
    assert [await count_ranges_visited() for _ in range(2)] == [20, 0]
