"""A slot snapshot leaves the receiver with the source's state, also across restarts."""

from random import Random

import pytest

from sprawl._native import KeyQuery
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.errors import InvalidRequest
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.snapshot.messages import Page, Request
from tests.support.storage.copies import TOPICS, lived
from tests.support.storage.payloads import flip_text
from tests.unit.log.publishing import offsets_after, publish, put
from tests.unit.log.replica import ALL
from tests.unit.log.snapshot import transfer
from tests.unit.log.snapshot.transfer import SLOT, SLOTS, copy

nodes = transfer.nodes
one_window_per_page = transfer.one_window_per_page


async def assert_equal(source, receiver, topics=("t",)):
    for _ in range(2):
        for node in (source, receiver):
            while node.engine.sweep(source.now_ns):
                pass
        for topic in topics:
            assert receiver.totals(topic) == source.totals(topic), topic
        assert await receiver.messages(*topics) == await source.messages(*topics)
        assert receiver.engine.snapshots.sealed_ends(SLOTS) == source.engine.snapshots.sealed_ends(
            SLOTS
        )
        await receiver.assert_intact()
        await receiver.restart()


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
async def test_log_with_retention_and_crashes(nodes, tmp_path, seed):
    source, receiver = nodes
    (tmp_path / "old").mkdir()
    old = await lived(tmp_path / "old", Random(seed))
    for node in (old, source):
        await node.tier.stop()
    source.directory, source.number, source.now_ns = old.directory, old.number + 1, old.now_ns
    source.open()
    source.lead()

    async def repeat_after_restart(page):
        await receiver.restart()
        receiver.expect_snapshot()
        await receiver.snapshots.install(page)

    assert await copy(source, receiver, repeat_after_restart if seed % 2 else None) is None
    await assert_equal(source, receiver, [one for one in TOPICS if source.engine.topics.get(one)])


async def test_receiver_follows_and_can_lead(nodes):
    source, receiver = nodes
    source.engine.topics.put("t", {"retention": {"count": 2}})
    first = await put(source, "t", "retired")
    progress = {b"/" + SLOT.to_bytes(2) + b"o" + bytes([at]) * 16: b"1" for at in range(7)}
    source.engine.record_subscriptions(SLOT, list(progress.items()), source.now_ns)
    await publish(source, *[("k", "v")] * 5)
    await source.apply_retention()
    assert await copy(source, receiver) is None
    assert receiver.totals("t")[:3] == (4, 6, 2)
    # Log shipping must not skip the entries that the snapshot omitted.
    assert await receiver.tier.lookups.read_stream(SLOT, 1, 4, 1 << 20) is None
    await source.publish("t", 2)
    await receiver.catch_up(source)
    await receiver.restart()
    receiver.lead()
    assert (
        load_subscriptions(receiver.tier.store.state, [b"/" + SLOT.to_bytes(2) + b"o"]) == progress
    )
    retried = await put(receiver, "t", "retired")
    assert (retried["duplicate"], retried["offset"]) == (True, first["offset"])
    assert (await put(receiver, "t", "new"))["offset"] == 8


@pytest.mark.medium
@pytest.mark.usefixtures("one_window_per_page")
async def test_retention_overtakes_the_transfer(nodes):
    source, receiver = nodes
    for _ in range(3):
        await source.publish("t", 30)
        await source.tier.evict_memory()

    async def retire(_):
        if len(source.tier.windows.all) == 3:
            await receiver.tier.evict_memory()
            source.engine.topics.put("t", {"retention": {"count": 5}})
            source.end_tick()
            await source.tier.evict_memory()
            await source.apply_retention()

    assert await copy(source, receiver, retire) is None
    assert receiver.totals("t")[:3] == (85, 90, 5)
    await assert_equal(source, receiver)


async def test_transfer_overtakes_a_source_that_keeps_sealing(nodes):
    source, receiver = nodes

    async def seal_two_windows(_):
        assert len(source.tier.windows.all) < 20, "the transfer does not end"
        for _ in range(2):
            await source.publish("t", 1)
            await source.tier.evict_memory()

    await seal_two_windows(None)
    assert await copy(source, receiver, seal_two_windows) is None
    assert receiver.totals("t")[:3] == (0, 2, 2)


@pytest.mark.medium
async def test_snapshot_larger_than_memory(nodes, monkeypatch):
    monkeypatch.setattr("sprawl.log.export.batches.SNAPSHOT_PAGE_BYTES", 2 << 20)
    source, receiver = nodes
    for _ in range(24):
        await source.publish("t", 4, 100_000)
        await source.tier.evict_memory()
    assert await copy(source, receiver) is None
    await assert_equal(source, receiver)


@pytest.mark.parametrize("ttl", [{}, {"ttl_s": 1_000}])
async def test_compacted_batches(nodes, ttl):
    source, receiver = nodes
    source.engine.topics.put("t", {"compaction": True, **ttl})
    await publish(source, ("a", "1" * 500), ("b", "1"), ("c", "1" * 500))
    await publish(source, ("a", "2"), ("c", "2"))
    assert await offsets_after(source, 0) == [1, 3, 4]
    assert await copy(source, receiver) is None
    await assert_equal(source, receiver)


@pytest.mark.usefixtures("one_window_per_page")
async def test_compaction_ahead_of_the_transfer_restarts_it(nodes):
    source, receiver = nodes
    source.engine.topics.put("t", {"compaction": True, "tombstone_retention_s": 1})
    await publish(source, ("a", "1" * 500))
    await publish(source, ("a", None), ("b", "1"))

    async def remove_tombstone(_):
        await offsets_after(source, 0)
        assert await offsets_after(source, 5) == [2]

    assert await copy(source, receiver, remove_tombstone) == Page(unavailable=[SLOT])


async def test_cursor_survives_a_restart_of_the_source_but_not_a_drop(nodes):
    source, _ = nodes
    await source.publish("t", 50)
    await source.tier.evict_memory()
    first = await source.snapshots.read("b", Request([SLOT], "copy"))
    request = Request([SLOT], "copy", first.cursor)
    await source.restart()
    assert (await source.snapshots.read("b", request)).throttled_bytes > 0
    source.replicas.rest(ALL, source.now_ns)
    await source.snapshots.drop([SLOT])
    assert await source.snapshots.read("b", request) == Page(unavailable=[SLOT])
    with pytest.raises(InvalidRequest, match="invalid snapshot message"):
        await source.snapshots.read("b", Request([SLOT], "copy", b"\xc1"))


async def publish_with_corrupt_second_message(source, count):
    await source.publish("t", count)
    await source.tier.evict_memory()
    await source.tier.stop()
    flip_text(source.directory, b"2....")
    source.number += 1
    source.open()
    source.lead()


@pytest.mark.parametrize("unsealed", [0, 2])
async def test_salvage_does_not_reuse_the_offsets_of_a_corrupt_last_batch(nodes, unsealed):
    source, receiver = nodes
    await publish_with_corrupt_second_message(source, 2)
    for _ in range(unsealed):
        await source.publish("t", 1)
    assert await copy(source, receiver, mode="salvage") is None
    await receiver.restart()
    await receiver.catch_up(source)
    receiver.lead()
    assert receiver.totals("t")[2] == 1 + unsealed
    assert (await put(receiver, "t", "new"))["offset"] == 2 + unsealed


async def test_upload_that_ends_in_an_omitted_entry_is_not_ahead_of_the_log(nodes):
    source, receiver = nodes
    await source.publish("t", 1)
    key = b"/" + SLOT.to_bytes(2) + b"o" + bytes(16)
    source.engine.record_subscriptions(SLOT, [(key, b"1")], source.now_ns)
    source.end_tick()
    await source.tier.evict_memory()
    assert await copy(source, receiver) is None
    tier, end = receiver.tier, source.replicas.positions([SLOT])[0].end
    indexes = WindowQueries(tier.store, tier.windows, Catalogue(tier.store), receiver.tiering)
    assert indexes.upload_end_lsn({SLOT: end - 1}) == tier.sealer.sealed_lsn
    assert indexes.upload_end_lsn({SLOT: end}) is None


async def test_corrupt_source_is_only_salvaged(nodes):
    source, receiver = nodes
    await publish_with_corrupt_second_message(source, 3)
    for mode in ("verify", "copy"):
        assert await copy(source, receiver, mode=mode) == Page(corrupt=[SLOT])
    assert await copy(source, receiver, mode="salvage") is None
    assert await receiver.messages("t") == {"t": [(0, "1"), (2, "3")]}


async def test_key_index_of_uploaded_windows(nodes):
    source, receiver = nodes
    for topic, key in (("t", "a"), ("t", "b"), ("t", "c"), ("elsewhere", "d")):
        await put(source, topic, key)
    await source.tier.evict_memory()
    await source.tier.maintenance.release_to_cloud(source.tier.windows.all[0])
    assert await receiver.tier.lookups.find_key(KeyQuery.messages("a"), 1 << 62) is None
    assert await copy(source, receiver) is None
    for offset, key in enumerate("abc"):
        [place], below_lsn = await receiver.tier.lookups.find_key(KeyQuery.messages(key), 1 << 62)
        assert place[1:] == (0, offset)
        assert await receiver.tier.lookups.find_key(KeyQuery.messages(key), below_lsn) is None
    assert await receiver.tier.lookups.find_key(KeyQuery.messages("d"), 1 << 62) is None
