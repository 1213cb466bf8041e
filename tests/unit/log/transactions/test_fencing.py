"""A partition's leader accepts only the batches and markers of a producer's current transaction."""

from contextlib import contextmanager

import pytest

from sprawl._native import Engine, SlotTable, encode_batch
from sprawl.errors import SprawlError
from tests.models import batch as batch_model
from tests.models import envelope
from tests.support.storage.local import NOW, SECOND
from tests.unit.log.replica import Replica
from tests.unit.log.transactions.history import ALL_OFFSETS, History


@pytest.fixture
async def history(tmp_path):
    node = Replica(tmp_path, 1)
    node.open()
    yield History(node)
    await node.tier.stop()


@contextmanager
def rejected(code):
    with pytest.raises(SprawlError) as caught:
        yield
    assert caught.value.code == code


async def test_last_stable_offset_waits_for_the_markers_fsync(history):
    history.publish()
    history.append(7, 2)
    history.publish()
    await history.sync()
    history.finish(7, is_commit=True)
    assert history.log.last_stable_offset(*history.partition) == 1
    await history.sync()
    assert history.log.last_stable_offset(*history.partition) == 5
    history.assert_matches()


async def test_first_batch_needs_a_guard(history):
    with rejected("invalid_transaction_state"):
        history.send(history.batch(7, 0, 0), None)
    history.append(7)
    assert history.guard(7) is None
    assert history.send(history.batch(7, 0, 0), None) == (0, True)


@pytest.mark.parametrize(
    ("bump", "code"), [(True, "producer_fenced"), (False, "invalid_transaction_state")]
)
async def test_late_batch_does_not_reopen_a_transaction(history, bump, code):
    guard = history.guard(7)
    history.finish(7, is_commit=False, bump=bump)
    for _ in range(2):
        with rejected(code):
            history.send(history.batch(7, 0, 0), guard)
        await history.sync()
        await history.node.restart()
    history.assert_matches()


async def test_marker_of_another_producer_keeps_a_guard_valid(history):
    guard = history.guard(7)
    history.finish(8, is_commit=True)
    assert history.send(history.batch(7, 0, 0), guard) == (1, False)


async def test_guard_is_void_in_a_later_leader_epoch(history):
    guard = history.guard(7)
    history.node.engine.set_slots(SlotTable.single("n", 3))
    with rejected("invalid_transaction_state"):
        history.send(history.batch(7, 0, 0), guard)


async def test_stale_markers_do_not_end_the_next_transaction(history):
    history.append(7)
    history.finish(7, is_commit=False, coordinator_epoch=5)
    history.append(7)
    with rejected("producer_fenced"):
        history.send_marker(7, 1, is_commit=False, coordinator_epoch=5)
    with rejected("producer_fenced"):
        history.send_marker(7, 0, is_commit=False, bump=False, coordinator_epoch=5)
    with rejected("coordinator_fenced"):
        history.send_marker(7, 2, is_commit=False, coordinator_epoch=4)
    await history.sync()
    history.assert_matches()


async def test_repeated_marker_keeps_the_outcome(history):
    history.append(7)
    history.finish(7, is_commit=True)
    history.send_marker(7, 1, is_commit=False, coordinator_epoch=2)
    await history.sync()
    assert (history.aborted(), history.log.last_stable_offset(*history.partition)) == (set(), 3)


async def test_new_epoch_waits_for_the_marker_and_starts_at_sequence_0(history):
    history.append(7)
    with rejected("concurrent_transactions"):
        history.send(history.batch(7, 1, 0), history.guard(7, 1))
    history.finish(7, is_commit=True)
    await history.sync()
    with rejected("sequence_gap"):
        history.send(history.batch(7, 1, 1), history.guard(7, 1))
    assert history.append(7) == 2


async def test_ordinary_publishes_cannot_join_a_transaction(history):
    def publish(batch):
        return history.node.engine.publish_record("t", batch, history.node.now_ns)[0]

    history.append(7)
    assert b"invalid_transaction_state" in publish(history.batch(7, 0, 1))
    history.finish(7, is_commit=True)
    assert b"producer_fenced" in publish(history.batch(7, 0, 1))
    records = [batch_model.Record(0, value=b"v")]
    marker = batch_model.marker(0, (7, 1), 1, is_commit=True, at_ms=0)
    flagged = batch_model.encode(records, producer=(8, 0, 0), attributes=batch_model.TRANSACTIONAL)
    assert all(b"invalid_batch" in publish(batch) for batch in (flagged, marker))
    keyed = encode_batch([(None, b"v", [(b"\x02", b"key")], 0)], producer=(8, 0, 0))
    for batch in (marker, keyed, batch_model.encode(records)):
        with rejected("invalid_batch"):
            history.send(batch, history.guard(8))


async def test_stored_entries_match_the_model(history):
    records = [batch_model.Record(0, value=b"v")]
    sent = batch_model.encode(records, producer=(7, 0, 0), attributes=batch_model.TRANSACTIONAL)
    history.send(sent, history.guard(7))
    history.send_marker(7, 1, is_commit=True, coordinator_epoch=9)
    await history.sync()
    await history.node.tier.evict_memory()
    data, marker = [await history.node.tiering.read_entry(*history.partition, at) for at in (0, 1)]
    assert [envelope.flags_of(entry) for entry in (data, marker)] == [3, 6]
    assert envelope.check(data)[1] == batch_model.encode(records, 0, 1, (7, 0, 0))
    expected = batch_model.marker(1, (7, 1), 9, is_commit=True, at_ms=NOW // 10**6)
    assert envelope.check(marker)[1][16:] == expected[16:]


async def test_markers_pass_the_disk_limit_and_reach_deleted_topics(history):
    engine = history.node.engine
    history.append(7)
    history.append(8)
    engine.storage.set_disk_limit_lsns(0, 0, 0)
    with rejected("storage_full"):
        history.append(7)
    history.finish(7, is_commit=False)
    engine.topics.delete("t", history.node.now_ns)
    with rejected("topic_not_found"):
        history.append(8)
    history.finish(8, is_commit=True)
    await history.sync()
    engine.topics.undelete("t")
    history.assert_matches()


async def test_memory_topic_waits_for_the_disk(history):
    history.node.engine.topics.put("t", {"durability": "memory"})
    *_, mark = history.log.append(*history.partition, history.batch(7, 0, 0), history.guard(7), NOW)
    assert not history.node.engine.has_reached(mark)
    await history.sync()
    assert history.node.engine.has_reached(mark)


@pytest.mark.long
async def test_5000_producers_stay_deduplicated_and_fenced(history):
    ids = range(5_000)
    guards = [history.guard(producer_id) for producer_id in ids]
    for producer_id in ids:
        history.append(producer_id)
        if producer_id % 1_000 == 0:
            await history.sync()
    await history.sync()
    await history.node.restart()
    assert all(history.send(history.batch(at, 0, 0), None) == (at, True) for at in ids)
    await history.finish_all(is_commit=False)
    for _ in range(2):
        assert history.aborted() == set(ids)
        for producer_id in ids[::50]:
            with pytest.raises(SprawlError, match=r"below the newest|no open transaction"):
                history.send(history.batch(producer_id, 0, 1), guards[producer_id])
        await history.node.restart()
    fenced = [it for it in history.log.producers(*history.partition) if it.producer_epoch == 1]
    assert len(fenced) == 1_024


def test_node_without_a_disk():
    node = Replica(None, 1)
    node.engine = Engine(
        memory_bytes_max=1 << 18,
        chunk_bytes=1 << 14,
        dedup_keys_max=1,
        topics_max=1,
        seed=1,
        node_id="n",
    )
    history = History(node)
    history.append(1)
    assert history.log.last_stable_offset(*history.partition) == 0
    for number in range(3_000):
        history.append(7)
        history.finish(7, is_commit=number % 2 == 0)
    history.finish(1, is_commit=True)
    for second in range(3):
        node.engine.sweep(NOW + second * SECOND)
    start, model = node.held("t")["low_offset"], history.model
    assert start > 0
    assert history.log.last_stable_offset(*history.partition) == history.end
    assert history.aborted() == {offset for offset in model.aborted if offset >= start}
    hidden = model.aborted | model.markers
    assert node.held("t")["records"] == len(set(range(start, history.end)) - hidden)
    # Old runs are merged, which keeps the total and estimates a part.
    assert history.log.hidden_count(*history.partition, *ALL_OFFSETS) == len(hidden)
    for first, tolerance in ((301, 5), (2_000, 5), (history.end - 1_000, 0)):
        counted = history.log.hidden_count(*history.partition, first, history.end)
        assert abs(counted - sum(offset >= first for offset in hidden)) <= tolerance
