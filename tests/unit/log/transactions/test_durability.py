"""Transaction state survives restarts, window removal, replication, snapshots and backups."""

import json
from copy import deepcopy
from random import Random
from unittest.mock import Mock

import pytest

from sprawl._native import RemoteReads, SlotTable, TransactionIndex, build_window
from sprawl.common.native_types import ReadRequest
from sprawl.errors import Unavailable
from sprawl.log.checkpoint.transactions import TRANSACTION_STATE, hidden_offsets_by_slot
from sprawl.log.index.windows import IndexCorrupted
from sprawl.log.snapshot.messages import Request
from sprawl.log.store.index_store import Section, section_key, section_values
from tests.golden.make import HERE as GOLDEN_FOLDER
from tests.support.storage.backups import restored
from tests.support.storage.copies import feed, said
from tests.support.storage.local import SECOND, copy_after_each_transaction
from tests.unit.log.replica import ALL
from tests.unit.log.snapshot import transfer
from tests.unit.log.snapshot.transfer import SLOT, SLOTS, Node, copy
from tests.unit.log.transactions.history import History, trim

nodes = transfer.nodes
one_window_per_page = transfer.one_window_per_page


@pytest.fixture
async def node(tmp_path):
    made = Node(tmp_path / "data", 1)
    made.directory.mkdir()
    made.open()
    yield made
    await made.tier.stop()


def stored_keys(node):
    return node.tier.store.state.names(TRANSACTION_STATE)


async def write_windows(history, rng, count=3):
    for _ in range(count):
        await history.write_randomly(rng)
        await history.node.tier.evict_memory()


async def test_the_summary_of_hidden_offsets_skips_aborted_ranges(node, monkeypatch):
    await write_windows(History(node), Random(1))
    state, read_names = node.tier.store.state, []
    assert len(stored_keys(node)) > 1
    first, items = stored_keys(node)[0], state.items

    def recording_items(*arguments):
        for name, value in items(*arguments):
            read_names.append(name)
            yield name, value

    monkeypatch.setattr(state, "items", recording_items)
    assert len(hidden_offsets_by_slot(state, {SLOT})[SLOT]) == 1
    assert read_names == [first]


@pytest.mark.parametrize("seed", range(2))
async def test_idle_node_has_the_same_state_after_a_restart(node, seed):
    history, rng = History(node), Random(seed)
    for _ in range(3):
        await write_windows(history, rng, 1)
        await history.write_randomly(rng)
        history.assert_matches()
        await node.restart()
        history.assert_matches()
    await history.finish_all(is_commit=True)
    await node.tier.committer.stop()
    node.tier.store.close()
    node.number += 1
    node.open()
    history.assert_matches()
    assert history.log.last_stable_offset(*history.partition) == history.end


async def compact_aborts(node, is_abort_last):
    """Compact aborted batches that the checkpoint still lists. Return the history and its count."""
    history = History(node, compaction=True, min_compaction_lag_s=0)
    for producer_id, is_commit in enumerate([True, False, True, not is_abort_last]):
        history.append(producer_id, 1 if is_commit else 2)
        history.finish(producer_id, is_commit=is_commit)
    await history.sync()
    node.now_ns += SECOND
    assert await node.tier.compact(60)
    committed_count = 2 if is_abort_last else 3
    assert node.held("t")["records"] == committed_count
    return history, committed_count


@pytest.mark.parametrize("is_abort_last", [False, True])
async def test_compacted_aborts_are_not_subtracted_again_after_a_snapshot(nodes, is_abort_last):
    source, receiver = nodes
    _, committed_count = await compact_aborts(source, is_abort_last)
    assert await copy(source, receiver) is None
    assert receiver.held("t")["records"] == committed_count
    await trim(receiver)
    await receiver.restart()
    assert receiver.held("t")["records"] == committed_count


async def test_count_with_compacted_aborts_survives_a_failover_and_a_purge(nodes):
    source, receiver = nodes
    history, committed_count = await compact_aborts(source, is_abort_last=False)
    assert await copy(source, receiver) is None
    await receiver.catch_up(source)
    receiver.lead()
    receiver.end_tick()
    await receiver.tier.synced.wait(receiver.engine.head_lsn())
    assert receiver.held("t")["records"] == committed_count
    # The last batch is a committed record, followed by its marker.
    receiver.engine.topics.purge("t", [history.end - 2])
    await receiver.apply_retention()
    assert receiver.held("t")["low_offset"] == history.end - 2
    assert receiver.held("t")["records"] == 1


@pytest.mark.parametrize("is_abort_last", [False, True])
async def test_compacted_aborts_are_not_subtracted_again_after_a_restore(
    node, tmp_path, is_abort_last
):
    _, committed_count = await compact_aborts(node, is_abort_last)
    twin = await restored(node, tmp_path / "restored")
    try:
        assert twin.held("t")["records"] == committed_count
    finally:
        await twin.tier.stop()


async def test_corrupt_index_does_not_fail_a_snapshot_with_compacted_aborts(nodes, monkeypatch):
    source, receiver = nodes
    history, _ = await compact_aborts(source, is_abort_last=True)
    batches = Mock(side_effect=IndexCorrupted(source.tier.windows.all[0], "it has no header"))
    monkeypatch.setattr(receiver.tier.windows, "batches", batches)
    assert await copy(source, receiver) is None
    assert batches.called
    assert receiver.held("t")["high_offset"] == history.end


@pytest.mark.parametrize("is_abort_last", [False, True])
async def test_compacted_aborts_are_not_subtracted_again_after_a_restart(node, is_abort_last):
    history, committed_count = await compact_aborts(node, is_abort_last)
    await node.restart()
    assert node.held("t")["records"] == committed_count
    stored = {offset for offset, _ in (await node.messages("t"))["t"]}
    assert len(stored - history.model.markers) == committed_count


async def test_crash_at_any_point_of_sealing(node, monkeypatch):
    history = History(node)
    await history.write_randomly(Random(1))
    crashes = copy_after_each_transaction(node.tier.store, monkeypatch)
    await node.tier.evict_memory()
    assert crashes
    for directory in list(crashes):
        await node.restart(directory)
        history.assert_matches()


async def test_rebuilt_index_has_the_same_transactions(node):
    history = History(node)
    await write_windows(history, Random(2), 1)
    window = node.tier.windows.all[0]
    section = section_key(window.first_lsn, Section.TRANSACTIONS)
    items = list(node.tier.store.index.items(section))
    await node.tier.committer.execute(lambda: node.tier.store.put_index(deletes=[items[0][0]]))
    await node.restart()
    assert list(node.tier.store.index.items(section)) == items
    history.assert_matches()


async def test_deleted_windows_keep_fences_and_free_aborted_ranges(node):
    history = History(node)
    node.engine.topics.put("other", {"retention": {"age_s": 1}})
    await write_windows(history, Random(3))
    await history.finish_all(is_commit=False)
    await node.tier.evict_memory()
    first_end_lsn = node.tier.windows.all[0].end_lsn
    node.engine.topics.purge("t", [history.end])
    await trim(node)
    # The other topic keeps the last window, which is cleaned instead.
    oldest = node.tier.windows.all[0]
    assert oldest.first_lsn >= first_end_lsn and oldest.cleaned_bytes
    for _ in range(2):
        history.assert_matches()
        assert (history.aborted(), len(stored_keys(node))) == (set(), 1)
        await node.restart()


async def test_aborted_batch_that_contains_the_start_offset_stays_hidden(node):
    history = History(node)
    history.append(7, 4)
    history.finish(7, is_commit=False)
    history.publish()
    await history.sync()
    await node.tier.evict_memory()
    node.engine.topics.purge("t", [2])
    await trim(node)
    assert history.aborted() == {2, 3}
    page = await node.tier.reader.page(ReadRequest(*history.partition, 2, 0, history.end, 0))
    assert RemoteReads(node.engine).committed(page).first_record == 5


async def test_markers_do_not_keep_expired_windows(node):
    history = History(node, ttl_s=10)
    for is_commit in (True, False):
        history.append(7, 3)
        history.finish(7, is_commit=is_commit)
    node.now_ns += 8 * SECOND
    history.append(7, 2)
    history.finish(7, is_commit=True)
    await history.sync()
    await node.tier.evict_memory()
    node.engine.sweep(node.now_ns + 4 * SECOND)
    assert node.held("t")["records"] == 2
    await trim(node)
    assert (node.tier.windows.all, node.held("t")["low_offset"]) == ((), history.end)


async def test_uploaded_windows_leave_only_counts(tmp_path):
    node = Node(tmp_path, 1, cloud_age_s=3_600)
    node.open()
    history = History(node)
    await write_windows(history, Random(4), 2)
    await history.finish_all(is_commit=False)
    await node.tier.evict_memory()
    count = node.held("t")["records"]
    for window in node.tier.windows.all:
        await node.tier.maintenance.release_to_cloud(window)
    await trim(node)
    assert node.held("t")["tiers"]["cloud"]["records"] == node.held("t")["records"] == count
    assert (history.aborted(), len(stored_keys(node))) == (set(), 1)
    await node.tier.stop()


async def test_purged_topic_leaves_no_state(node):
    history = History(node)
    await write_windows(history, Random(5), 1)
    history.append(9)
    await history.sync()
    node.engine.topics.delete("t", node.now_ns)
    node.engine.topics.purge_deleted("t", None)
    node.engine.sweep(node.now_ns + SECOND)
    await trim(node)
    assert (stored_keys(node), history.log.open_transactions()) == ([], [])


async def test_follower_agrees_and_replays_its_tail(nodes):
    source, follower = nodes
    history, rng = History(source), Random(6)
    await write_windows(history, rng)
    await follower.catch_up(source)
    await history.write_randomly(rng)
    for _ in range(2):
        follower.replicas.follow(ALL, 0, follower.now_ns)
        for one in nodes:
            one.replicas.lose_peer(0)
        await feed(source, follower)
        history.assert_matches(follower)
        await follower.restart()
    follower.lead()
    follower.end_tick()
    await follower.tier.synced.wait(follower.engine.head_lsn())
    history.assert_matches(follower)


async def test_truncation_undoes_batches_markers_and_fences(nodes):
    old, new = nodes
    history = History(old)
    history.append(7)
    await history.sync()
    await new.catch_up(old)
    # From now on the old leader needs its peer for a commit.
    old.replicas.lead([(SLOT, 2)], [(0, True)], old.now_ns)
    lost = deepcopy(history.model)
    history.send_marker(7, 1, is_commit=False, coordinator_epoch=9)
    history.send(history.batch(8, 0, 0), history.guard(8))
    history.send(history.batch(7, 1, 0), history.guard(7, 1))
    await history.sync()
    assert history.model == lost
    assert (history.aborted(), history.log.last_stable_offset(*history.partition)) == (set(), 0)

    new.engine.set_slots(SlotTable.single("n", 3))
    new.replicas.lead([(SLOT, 3)], [(0, False)], new.now_ns)
    history.node = new
    history.append(7)
    history.finish(7, is_commit=True)
    await history.sync()
    old.replicas.rest(ALL, old.now_ns)
    old.replicas.follow([(SLOT, 3)], 0, old.now_ns)
    await feed(new, old)
    assert [body async for body in said(new)] == []
    history.assert_matches(old)
    await old.tier.evict_memory()
    await old.restart()
    history.assert_matches(old)


async def test_slot_moves_away_and_back(nodes):
    source, replica = nodes
    history, rng = History(source), Random(7)
    await write_windows(history, rng)
    await replica.catch_up(source)
    assert stored_keys(replica)
    replica.replicas.rest(ALL, replica.now_ns)
    await replica.tier.slot_dropper.drop([SLOT])
    assert (stored_keys(replica), replica.engine.transactions.producers(*history.partition)) == (
        [],
        [],
    )
    await history.finish_all(is_commit=True)
    await write_windows(history, rng, 1)
    await replica.catch_up(source)
    history.assert_matches(replica)
    await replica.restart()
    history.assert_matches(replica)


@pytest.mark.medium
@pytest.mark.usefixtures("one_window_per_page")
@pytest.mark.parametrize("restarts", [False, True])
async def test_snapshot_with_a_checkpoint_ahead_of_its_entries(nodes, restarts):
    source, receiver = nodes
    history, rng = History(source), Random(8)
    await write_windows(history, rng)
    await history.finish_all(is_commit=False)
    source.engine.topics.purge("t", [history.end])
    await write_windows(history, rng, 2)
    await source.apply_retention()
    pages = []

    async def between(page):
        pages.append(page)
        if receiver.engine.snapshots.sealed_ends([SLOT]) == source.engine.snapshots.sealed_ends(
            [SLOT]
        ):
            await write_windows(history, rng, 1)
        if restarts:
            await receiver.restart()
            receiver.expect_snapshot()
            await receiver.snapshots.install(page)

    assert await copy(source, receiver, between) is None
    assert receiver.held("t")["high_offset"] < history.end
    await receiver.catch_up(source)
    history.assert_matches(receiver)
    await receiver.restart()
    history.assert_matches(receiver)


@pytest.mark.usefixtures("one_window_per_page")
async def test_snapshot_starts_over_if_aborted_ranges_were_forgotten(nodes):
    source, _ = nodes
    history = History(source)
    await write_windows(history, Random(9))
    await history.finish_all(is_commit=False)
    page = await source.snapshots.read("b", Request(SLOTS, "copy"))
    source.engine.topics.purge("t", [history.end])
    await source.apply_retention()
    await trim(source)
    while page.cursor:
        page = await source.snapshots.read("b", Request(SLOTS, "copy", page.cursor))
    assert page.unavailable == SLOTS


async def test_restore_aborts_what_the_backup_left_open(node, tmp_path):
    history, rng = History(node), Random(10)
    await write_windows(history, rng)

    async def write_during_backup(request):
        if request.step == "seal":
            await history.write_randomly(rng)
            history.append(1)
            await history.sync()

    twin = await restored(node, tmp_path / "restored", write_during_backup)
    for producer in history.model.producers.values():
        history.model.aborted.update(producer.open_offsets)
        producer.open_offsets = []
    history.assert_matches(twin)
    await twin.tier.stop()


@pytest.mark.medium
@pytest.mark.parametrize("step", ["seal", "entries"])
@pytest.mark.parametrize("commits_during_backup", [False, True])
async def test_backup_starts_over_if_it_misses_a_marker(tmp_path, step, commits_during_backup):
    node = Node(tmp_path / "data", 1, cloud_age_s=3_600)
    node.directory.mkdir()
    node.open()
    history = History(node)
    # A full disk tier ignores the backup's pin.
    node.tier.pins.is_pinned = lambda: False
    history.append(7, 3)
    if not commits_during_backup:
        history.finish(7, is_commit=True)
    await history.sync()

    async def release_windows(request):
        if request.step == "seal":
            if commits_during_backup:
                history.finish(7, is_commit=True)
            history.publish()
            await history.sync()
            await node.tier.evict_memory()
        if request.step == step:
            for window in node.tier.windows.all:
                await node.tier.maintenance.release_to_cloud(window)

    if commits_during_backup:
        with pytest.raises(Unavailable, match="moved transactions to the bucket"):
            await restored(node, tmp_path / "restored", release_windows)
    else:
        twin = await restored(node, tmp_path / "restored", release_windows)
        assert history.aborted(twin) == set()
        await twin.tier.stop()
    await node.tier.stop()


async def test_backup_starts_over_if_an_open_transaction_moves_to_the_bucket(tmp_path):
    node = Node(tmp_path / "data", 1, cloud_age_s=3_600)
    node.directory.mkdir()
    node.open()
    history = History(node)
    node.tier.pins.is_pinned = lambda: False
    history.append(7, 3)
    await history.sync()

    async def commit_and_release(request):
        if request.database == "log":
            history.finish(7, is_commit=True)
            await history.sync()
            await node.tier.evict_memory()
            await node.tier.maintenance.release_to_cloud(node.tier.windows.all[0])

    with pytest.raises(Unavailable, match="moved transactions to the bucket"):
        await restored(node, tmp_path / "restored", commit_and_release)
    await node.tier.stop()


def test_index_and_checkpoint_match_the_golden_vectors():
    golden = json.loads((GOLDEN_FOLDER / "transactions.json").read_text())
    entries = [bytes.fromhex(entry) for _, entry in golden["entries"]]
    _, items = build_window(golden["first_lsn"], entries, True)
    assert [[key.hex(), bytes(value).hex()] for key, value in items] == golden["index"]
    index = TransactionIndex(list(section_values(items, Section.TRANSACTIONS)))
    state, [(_, aborted)] = index.apply(index.partitions()[0], None)
    assert (state.hex(), aborted.hex()) == (golden["state"], golden["aborted"])
