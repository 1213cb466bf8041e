"""Key compaction of the disk tier, on one node and in clusters."""

import httpx
import pytest

from sprawl._native import encode_batch
from tests.models.compaction import table
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, call, publish, store
from tests.support.api.compaction import (
    Changelog,
    compact,
    crash_during_compaction,
    offsets_after_compaction,
    read,
    send,
    start,
    write,
)
from tests.support.api.tiers import flip_in_indexes, metric, tiers, to_disk
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import leader_first, until_settled
from tests.support.polling import until


def test_compaction_matches_the_model_and_frees_space(nodes):
    node = nodes.start("a")
    log = Changelog(node)
    for _ in range(2):
        log.write(node)
        to_disk(node, "state")
    before = ask(node, "/v1/topics/state")["bytes"]
    used = until(lambda: (size := metric(node, "sprawl_disk_used_bytes")) > 1.9 * before and size)
    compact(node)
    assert log.is_compacted(node, keeps_tombstones=True)
    until(lambda: metric(node, "sprawl_disk_used_bytes") < used - before / 2)

    call(node, "PUT", "topics/state", tombstone_retention_s=0)
    log.compact_fully(node, keeps_tombstones=False)
    after = ask(node, "/v1/topics/state")["bytes"]
    assert after < before / 5
    # The gaps are still explained without the policy, and with indexes rebuilt from the log.
    call(node, "PUT", "topics/state", cleanup_policy="delete")
    node.kill()
    flip_in_indexes(node, 1)
    node.start()
    assert log.is_compacted(node, keeps_tombstones=False)
    assert ask(node, "/v1/topics/state")["bytes"] == after

    call(node, "PUT", "subscriptions/s", topics=["state"], **{"from": "earliest"})
    expected, pulled = log.expected(keeps_tombstones=False), []

    def pull():
        page = call(node, "POST", "subscriptions/s:pull", max=1000).json()
        assert not page.get("gaps")
        pulled.extend((message["partition"], message["offset"]) for message in page["messages"])
        return sorted(pulled) == [(n, record[0]) for n in (0, 1) for record in expected[n]]

    until(pull)


def test_lag_holds_and_delays_protect_records(nodes):
    node = nodes.start("a")
    call(node, "PUT", "topics/t", compaction=True, min_compaction_lag_s=3600)
    store(node, "t", "later", headers={"Sprawl-Key": "a", "Sprawl-Delay": "1h"})
    write(node, "t", "a=1", "a=2")
    assert offsets_after_compaction(node, "t") == [0, 1, 2]
    call(node, "PUT", "subscriptions/s", topics=["t"], hold_retention=True, **{"from": "earliest"})
    call(node, "PUT", "topics/t", min_compaction_lag_s=0)
    assert offsets_after_compaction(node, "t") == [0, 1, 2]
    call(node, "DELETE", "subscriptions/s")
    until(lambda: offsets_after_compaction(node, "t") == [0, 2])

    # The tombstone must outlive the delayed value.
    call(node, "PUT", "topics/t", tombstone_retention_s=0)
    write(node, "t", "a", "b=1")
    assert [offsets_after_compaction(node, "t") for _ in range(4)] == [[0, 3, 4]] * 4

    assert "needs a key" in publish(node, "t", "x").text
    assert "own TTL" in publish(node, "t", "x", headers={"Sprawl-Key": "a", "Sprawl-TTL": "9"}).text


@pytest.mark.long
def test_a_delayed_value_keeps_no_other_tombstone_on_any_replica(nodes):
    first = start(nodes, "a")
    cluster = [first, *(start(nodes, name, first) for name in "bcd")]
    until_settled(cluster)
    call(first, "PUT", "topics/t", cleanup_policy="compact", tombstone_retention_s=0)
    store(first, "t", "later", headers={"Sprawl-Key": "a", "Sprawl-Delay": "1h"})
    write(first, "t", "a", "b=1", "b", "c=1")
    until(lambda: [offsets_after_compaction(node, "t") for node in cluster] == [[0, 1, 4]] * 4)


def test_retention_counts_only_the_remaining_records(nodes):
    node = nodes.start("a")
    call(node, "PUT", "topics/t", cleanup_policy="compact", retention={"count": 3})
    write(node, "t", "a=1", "b=1", "c=1", "b=2", "d=1", "d=2", "d=3")
    assert offsets_after_compaction(node, "t") == [0, 2, 3, 6]
    call(node, "PUT", "topics/t", cleanup_policy="compact,delete")
    assert offsets_after_compaction(node, "t") == [2, 3, 6]


def test_producer_state_and_end_offset_outlive_the_records(nodes):
    node = nodes.start("a")
    call(node, "PUT", "topics/t", cleanup_policy="compact", tombstone_retention_s=0)
    write(node, "t", "a=1", "b=1", producer=(5, 0, 0))
    write(node, "t", "a", "b")
    until(lambda: offsets_after_compaction(node, "t") == [3])
    node.kill()
    node.start()
    assert write(node, "t", "a=1", "b=1", producer=(5, 0, 0))["duplicate"]
    assert write(node, "t", "c=1", producer=(5, 0, 2))["base_offset"] == 4
    assert table(read(node, "t")) == {"c": "1"}


@pytest.mark.long
def test_background_compaction_under_reads_and_writes(nodes, tmp_path):
    node = start(nodes, "a", COMPACTION_INTERVAL_S="0.05")
    log = Changelog(node, tombstone_retention_s=0)
    for _ in range(6):
        log.write(node, 10)
        to_disk(node, "state")
        log.check(node)
    until(lambda: ask(node, "/v1/topics/state")["messages"] < 160)
    create_backup(node, tmp_path / "backup")
    log.check(restore_and_start(nodes.make("restored"), tmp_path / "backup"))


@pytest.mark.long
def test_a_kill_at_each_write_loses_and_resurrects_nothing(nodes):
    node = start(nodes, "a")
    log = Changelog(node, tombstone_retention_s=0)
    for number in range(1, 10):
        log.write(node, 10)
        assert crash_during_compaction(node, number)
        node.start()
        log.check(node)
    log.compact_fully(node, keeps_tombstones=False)
    assert tiers(node)["disk"]["damaged_count"] == 0


@pytest.mark.long
def test_replicas_agree_after_failover_and_a_stale_replica_resurrects_nothing(nodes):
    first = start(nodes, "a")
    others = [start(nodes, name, first) for name in "bc"]
    until_all_vote([first, *others])
    first, *others = leader_first([first, *others], "state")
    log = Changelog(first, tombstone_retention_s=0)
    log.write(first)
    until(lambda: crash_during_compaction(first, 4))
    log.write(others[0])
    log.compact_fully(*others, keeps_tombstones=True)

    # The stopped node could still serve old values, so their tombstones stay until it has returned.
    for node in others * 3:
        compact(node)
    assert all(log.is_compacted(node, keeps_tombstones=True) for node in others)
    first.start()
    until(lambda: first.is_ready() and is_rebuilt(first, log))
    log.compact_fully(first, *others, keeps_tombstones=False)
    for node in others:
        until_all_vote([first, *others])
        node.kill()
        assert log.is_compacted(first, keeps_tombstones=False)
        node.start()


@pytest.mark.long
def test_a_reader_that_saw_a_value_gets_its_tombstone_after_a_failover(nodes):
    leader = start(nodes, "a")
    followers = [start(nodes, name, leader) for name in "bc"]
    until_all_vote([leader, *followers])
    leader, *followers = leader_first([leader, *followers], "t")
    call(leader, "PUT", "topics/t", cleanup_policy="compact", tombstone_retention_s=0)
    for key, value in ((b"k", b"v" * 10_000), (b"k", None), (b"last", b"v")):
        send(leader, "t", encode_batch([(key, value, None, 1)]))

    def has_compacted(node):
        compact(node)
        return sum(tier["messages"] for tier in tiers(node).values()) < 3

    for node in followers * 4:
        until(lambda node=node: has_compacted(node))
    assert [key for _, key, _ in read(leader, "t")] == ["k", "k", "last"]
    leader.kill()
    survivors = {node.name for node in followers}
    until(lambda: ask(followers[0], "/v1/topics/t")["partitions"][0]["leader"] in survivors)
    assert read(followers[0], "t") == [(1, "k", None), (2, "last", "v")]


def is_rebuilt(node, log):
    try:
        compact(node)
        return any(log.is_compacted(node, keeps_tombstones=keeps) for keeps in (True, False))
    except httpx.TransportError:
        return False  # It restarts to install a snapshot.
