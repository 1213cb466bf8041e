"""Summaries give the same results as the indexes that they replace, without reading them."""

import asyncio
import shutil
from random import Random
from unittest.mock import AsyncMock

import pytest

from sprawl._native import slot_of, topic_id_parse
from sprawl.log.cleanup import cleaning
from sprawl.log.index.floors import floor_states
from sprawl.log.index.slot_entries import read_stream
from sprawl.log.index.window_list import WindowGroup
from sprawl.log.index.windows import Windows
from sprawl.log.recovery import scan, scrub
from sprawl.log.seal import summarizer
from sprawl.log.store.index_store import IndexStore, Section, section_key
from sprawl.log.store.summary_store import summary_keys
from tests.support.storage.copies import TOPICS, lived
from tests.support.storage.corruption import each_corruption, first_value, overwrite_index
from tests.support.storage.local import NOW, SECOND, open_store
from tests.unit.log.publishing import put
from tests.unit.log.replica import Replica

GROUP_SIZE = 4


@pytest.fixture(autouse=True)
def small_groups(monkeypatch):
    monkeypatch.setattr(summarizer, "SUMMARY_WINDOWS_COUNT", GROUP_SIZE)
    monkeypatch.setattr("sprawl.log.store.summary_store._PART_BYTES", 300)
    monkeypatch.setattr("sprawl.log.store.files.extent_map._INVENTORY_STEP_COUNT", 3)


@pytest.fixture
async def node(tmp_path):
    """A log of four groups. Only the sixth window has the topic ``gone``."""
    node = Replica(tmp_path / "data", 1)
    node.directory.mkdir()
    node.open()
    await put(node, "t", "key")
    for number in range(4 * GROUP_SIZE):
        await node.publish("gone" if number == 5 else "t", 3, size=10)
        await node.tier.evict_memory()
    await node.tier.summarizer.summarize_all()
    assert groups_count(node) == 4
    yield node
    await node.tier.stop()


def groups_count(node):
    count = sum(isinstance(part, WindowGroup) for part in node.tier.windows.parts())
    assert count == len(summary_keys(node.tier.store.state))
    return count


def record_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or original(*args))
    return calls


def describe(node, topics):
    """Return the engine's totals, and the results of index lookups at many positions."""
    while node.engine.sweep(node.now_ns) or node.engine.retention.expire():
        pass
    tier, stats = node.tier, node.tier.stats()
    found = [node.replicas.positions(None), stats.cleaned_bytes, stats.oldest_ns, stats.newest_ns]
    for topic in filter(node.engine.topics.get, topics):
        partition, slot = (topic_id_parse(node.held(topic)["id"]), 0), slot_of(topic, 0)
        batches = list(tier.windows.batches(*partition, 0))
        found += [node.engine.topics.get(topic), batches]
        for number, batch in list(enumerate(batches))[::5]:
            assert list(tier.windows.batches(*partition, batch.base)) == batches[number:]
            found.append(next(tier.windows.batches_since(*partition, batch.append_ns)))
            found.append(read_stream(tier.store, tier.windows, slot, number, number + 9, 1 << 20))
    return found


async def assert_recovers_as_without_summaries(node, topics):
    await node.tier.stop()
    plain = Replica(node.directory.with_name(f"plain-{node.number}"), node.number + 1, node.now_ns)
    shutil.copytree(node.directory, plain.directory)
    with open_store(plain.directory) as store:
        store.state.put({}, store.state.names(b"summary:"))
    node.number += 1
    for one in (node, plain):
        one.open()
    for _ in range(2):
        assert describe(node, topics) == describe(plain, topics)
        node.now_ns = plain.now_ns = node.now_ns + 40 * SECOND
    await plain.tier.stop()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
async def test_log_with_ttls_retention_and_crashes(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(summarizer, "SUMMARY_WINDOWS_COUNT", 2 + seed % 2)
    (directory := tmp_path / "data").mkdir()
    old = await lived(directory, rng := Random(seed))
    await old.tier.stop()
    node = Replica(directory, old.number + 1, old.now_ns)
    node.open()
    for _ in range(2):
        for _ in range(6):
            for topic in rng.sample(TOPICS, 2):
                await node.publish(topic, rng.randrange(1, 9))
            await node.tier.evict_memory()
        await node.tier.summarizer.summarize_all()
        assert groups_count(node) >= 2
        await assert_recovers_as_without_summaries(node, TOPICS)
        await node.tier.compact(60)
    await assert_recovers_as_without_summaries(node, TOPICS)
    await node.tier.stop()


async def test_offsets_that_compaction_removed_are_not_counted(node):
    node.engine.topics.put("state", {"compaction": True})
    for number in range(2 * GROUP_SIZE):
        for keys in (["shared", f"own-{number}"], ["shared"]):
            for key in keys:
                body = b'{"key":"%s","payload":"%s"}' % (key.encode(), b"x" * 500)
                node.engine.publish_json("state", body, node.now_ns)
            node.end_tick()
        await node.tier.evict_memory()
    await node.tier.compactor.compact(is_requested=True)
    await node.tier.summarizer.summarize_all()
    await assert_recovers_as_without_summaries(node, ["state"])
    assert node.held("state")["records"] == 2 * GROUP_SIZE + 1


async def test_startup_reads_only_the_group_that_has_a_start_offset(node, monkeypatch):
    verified = record_calls(monkeypatch, scan, "verify_index")
    await node.restart()
    assert (len(verified), groups_count(node)) == (0, 4)
    node.engine.topics.put("t", {"retention": {"count": 17}})
    node.end_tick()
    await node.tier.evict_memory()
    await node.tier.maintenance.retention.run_round(is_full=True)
    totals = node.totals("t")
    await node.restart()
    assert (len(verified), totals[2], node.totals("t")) == (GROUP_SIZE + 1, 17, totals)


@pytest.mark.medium
async def test_group_with_many_ttls_is_loaded_from_its_indexes(node, monkeypatch):
    for _ in range(GROUP_SIZE):
        for number in range(12_000):
            body = b'{"payload":"","ttl_s":%d}' % (20 + 100 * (number % 2))
            node.engine.publish_json("short", body, node.now_ns)
        node.end_tick()
        await node.tier.evict_memory()
    await node.tier.summarizer.summarize_all()
    verified = record_calls(monkeypatch, scan, "verify_index")
    await node.restart()
    assert (len(verified), groups_count(node), node.totals("short")[2]) == (GROUP_SIZE, 5, 48_000)


async def test_read_of_a_quiet_topic_visits_only_its_window(node, monkeypatch):
    lookups = record_calls(monkeypatch, Windows, "_find_index_entries")
    assert len((await node.messages("gone"))["gone"]) == 3
    topic_id = topic_id_parse(node.held("gone")["id"])
    assert len(list(node.tier.windows.batches_since(topic_id, 0, NOW))) == 3
    assert {window for _, window, *_ in lookups} == {node.tier.windows.all[5]}


async def test_scan_for_the_disk_limit_skips_groups_without_obsolete_batches(node, monkeypatch):
    # The topic records are a large share of these small windows.
    monkeypatch.setattr(cleaning, "_SKIPPED_OBSOLETE_PERCENT", 50)
    maintenance, windows = node.tier.maintenance, node.tier.windows.all
    monkeypatch.setattr(type(maintenance.limit), "bytes_max", 1 << 40)
    node.engine.topics.put("t", {"retention": {"count": 27}})
    node.end_tick()
    await node.tier.evict_memory()
    await maintenance.retention.run_round(is_full=True)
    visits = record_calls(monkeypatch, cleaning._ReclaimableScan, "_is_reclaimable")
    await maintenance.cleaner.clean(full_scan=True, skips_live_groups=True)
    assert {window for _, window in visits} & {*windows} == {*windows[: 2 * GROUP_SIZE]}


async def test_drop_reads_only_the_windows_of_its_slot(node, monkeypatch):
    reads = record_calls(monkeypatch, IndexStore, "items")
    await node.drop()
    # The drop itself seals the last window.
    expected = {node.tier.windows.all[at].first_lsn for at in (5, -1)}
    assert {int.from_bytes(key[:8]) for _, key in reads} == expected
    assert groups_count(node) == 3
    await node.tier.summarizer.summarize_all()
    await node.tier.reclaimer.round()
    await assert_recovers_as_without_summaries(node, ["t", "gone"])
    assert (groups_count(node), node.totals("gone")) == (4, (0, 0, 0, 0))


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_summary_does_not_revive_a_dropped_slot_of_a_corrupt_index(
    node, monkeypatch, is_interrupted
):
    store, windows = node.tier.store, node.tier.windows.all
    key, _ = next(store.index.items(section_key(windows[5].first_lsn, Section.PARTITIONS)))
    with store.environment.writing("corrupting") as txn:
        txn.put(key, b"corrupt", db=store.environment.databases["index"])
    if is_interrupted:
        store.state.put(floor_states([slot_of("gone", 0)], windows[-1].end_lsn))
    else:
        monkeypatch.setattr(node.tier.scrubber, "repair_index", AsyncMock(side_effect=TimeoutError))
        await node.drop()
    await node.restart()
    assert node.engine.topics.get("gone") is None or node.totals("gone") == (0, 0, 0, 0)


async def test_deleting_a_window_deletes_its_summary(node):
    for expected in [3] * GROUP_SIZE + [2]:
        await node.tier.maintenance.deleter.delete(node.tier.windows.all[0])
        await node.tier.summarizer.summarize_all()
        assert groups_count(node) == expected
    await assert_recovers_as_without_summaries(node, ["t", "gone"])


async def test_summary_is_discarded_if_a_window_changes_while_it_is_built(node, monkeypatch):
    for _ in range(GROUP_SIZE):
        await node.publish("gone", 1)
        await node.tier.evict_memory()
    loop, finish = asyncio.get_running_loop(), summarizer.finish_summary

    def finish_after_drop(*args):
        asyncio.run_coroutine_threadsafe(node.drop(), loop).result(60)
        return finish(*args)

    monkeypatch.setattr(summarizer, "finish_summary", finish_after_drop)
    await node.tier.summarizer.summarize_all()
    await node.restart()
    assert (groups_count(node), node.totals("gone")) == (3, (0, 0, 0, 0))


@pytest.mark.parametrize("fault", ["corrupt", "truncated"])
async def test_unreadable_summary_is_built_again(node, fault):
    totals, store = node.totals("t"), node.tier.store
    key = summary_keys(store.state)[1][-1]
    with store.environment.writing("corrupting") as txn:
        if fault == "corrupt":
            txn.put(key, bytes(9), db=store.environment.databases["state"])
        else:
            store.state.write(txn, {}, [key])
    await node.restart()
    assert (groups_count(node), node.totals("t")) == (3, totals)
    await node.tier.summarizer.summarize_all()
    await node.restart()
    assert groups_count(node) == 4


@pytest.mark.medium
@each_corruption
@pytest.mark.parametrize("section", [Section.HEADER, Section.PARTITIONS, Section.KEYS])
async def test_corrupt_index_under_a_summary_is_rebuilt(node, section, corrupt):
    expected, (key, value) = await node.messages("t"), first_value(node, section)
    await node.tier.stop()
    overwrite_index(node.directory, [(key, corrupt(value))])
    node.number += 1
    node.open()
    assert node.totals("t")[2] == len(expected["t"])
    assert first_value(node, Section.KEYS) and (section != Section.KEYS or not groups_count(node))
    await node.tier.scrubber.round(1e12)
    assert (first_value(node, section), await node.messages("t")) == ((key, value), expected)


async def test_scrub_resumes_after_a_restart(node, monkeypatch):
    monkeypatch.setattr(scrub, "SCRUB_CHECKPOINT_BYTES", 1)
    starts = [window.first_lsn for window in node.tier.windows.all]
    visited, verify = [], scrub.Scrubber._verify

    async def stop_at_the_fifth(scrubber, window, bytes_per_s):
        visited.append(window.first_lsn)
        if len(visited) == 5:
            raise InterruptedError
        await verify(scrubber, window, bytes_per_s)

    monkeypatch.setattr(scrub.Scrubber, "_verify", stop_at_the_fifth)
    with pytest.raises(InterruptedError):
        await node.tier.scrubber.resume_round()
    await node.restart()
    await node.tier.scrubber.resume_round()
    assert visited[5:] == starts[4:] + starts[:4]


@pytest.mark.parametrize(("gib", "hours"), [(28, 1), (1_024, 12), (2_700, 12), (5_400, 24)])
def test_scrub_rate_follows_the_size_of_the_log(gib, hours):
    assert round((gib << 30) / scrub.scrub_bytes_per_s(gib << 30) / 3_600) == hours
