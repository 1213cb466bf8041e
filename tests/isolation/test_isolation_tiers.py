"""Compaction, uploads, restarts and a full disk, with transactions."""

import os
from contextlib import closing

import pytest
from confluent_kafka import KafkaException

from sprawl._native import slot_of
from tests.isolation.history import COMMITTED, UNCOMMITTED, History, Producers
from tests.isolation.readers import (
    assert_readers_agree,
    consume,
    get_message,
    pairs,
    read_pages,
    subscribe,
)
from tests.support.api.calls import ask, call
from tests.support.api.compaction import compact
from tests.support.api.queues import payloads
from tests.support.api.tiers import post, tiers
from tests.support.cloud.compacted_topic import cloud
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.cloud.tier import minio_place, restored
from tests.support.kafka.nodes import KafkaNodes
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixtures

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
SIZES = pytest.mark.parametrize("count", [1, 4])


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path)) as made:
        yield made
    for log in tmp_path.glob("*.log"):
        assert "Traceback" not in log.read_text()


def start(nodes, count, settings, **config):
    if count == 1:
        cluster = [nodes.make("a", **settings)]
        cluster[0].program = "compacting"
        cluster[0].start()
    else:
        cluster = start_sharded(nodes, count, "compacting", **settings)
    return History(cluster, Producers(cluster), "leader" if count == 1 else "remote", **config)


def restart(history):
    for node in history.cluster:
        node.kill()
    if len(history.cluster) == 1:
        history.node.start()
        return
    for node in history.cluster:
        node.spawn()
    until_settled(history.cluster)


def request_upload(history):
    for node in history.cluster:
        post(node, "/store/tiers", {"topic": history.topic, "tier": "cloud"})


def upload(history):
    """Wait until no node has any of the partition's batches on its disk."""

    def is_uploaded():
        request_upload(history)
        found = [tiers(node) for node in history.cluster]
        return not any(
            one["memory"]["messages"] or one["disk"]["messages"] or one["cloud"]["waiting_windows"]
            for one in found
        )

    until(
        is_uploaded,
        lambda: [tiers(node) for node in history.cluster],
        timeout_s=120,
        interval_s=0.5,
    )


def upload_hidden_ranges(history):
    """Upload windows that start or end with hidden offsets, or have nothing else."""
    history.write("a", "aborted-0")
    history.abort("a")
    upload(history)
    history.interleave()
    upload(history)
    history.write("a", "6")
    history.move_to("disk")
    history.commit("a")
    upload(history)
    history.write("a", "7")
    history.commit("a")
    upload(history)


@SIZES
def test_a_restart_keeps_every_outcome_and_the_subscriptions(nodes, count):
    history = start(nodes, count, {})
    history.interleave()
    history.move_to("disk")
    history.interleave("later-")
    history.write("a", "open")
    queue = subscribe(history, "-old", order="none", lease_s=1)
    queue.respond("ack", queue.take(4))
    restart(history)
    assert_readers_agree(history)
    assert payloads(queue.take(6)) == history.values()[4:]
    assert queue.stat("lost") == 0
    history.commit("a")
    assert_readers_agree(history, "-after")


@SIZES
def test_compaction_ignores_aborted_and_open_records(nodes, count):
    history = start(nodes, count, {}, cleanup_policy="compact")
    history.write(None, "superseded", key="j")
    history.write("a", "j", key="j")
    history.write("a", "k", key="k")
    history.commit("a")
    history.write("a", "aborted", key="k")
    history.abort("a")
    # The key of a commit marker.
    history.write(None, "marker key", key="\0\0\0\1")
    history.write("a", "last", key="l")
    history.commit("a")
    history.write("a", "open", key="j")
    history.write(None, "behind", key="k")
    history.move_to("disk")
    history.records = [one for one in history.records if one.value not in {"superseded", "aborted"}]

    def is_compacted():
        for node in history.cluster:
            compact(node)
        return consume(history, UNCOMMITTED)[0] == pairs(history.records)

    until(is_compacted, lambda: consume(history, UNCOMMITTED))
    assert_readers_agree(history)
    restart(history)
    assert_readers_agree(history, "-restarted")
    history.abort("a")
    history.move_to("disk")
    history.records = [one for one in history.records if one.value not in {"open", "k"}]
    until(is_compacted, lambda: consume(history, UNCOMMITTED))
    restart(history)
    assert_readers_agree(history, "-aborted")


@SIZES
@pytest.mark.needs("duckdb")
def test_the_bucket_has_only_committed_rows_and_no_gaps(nodes, tmp_path, count):
    history = start(nodes, count, settings_of(tmp_path / "objects"))

    def rows():
        return rows_of(
            tmp_path / "objects", 'select "offset", decode(value) from messages order by 1'
        )

    upload_hidden_ranges(history)
    assert rows() == pairs(history.committed())
    assert_readers_agree(history)
    assert ask(history.node, f"/v1/topics/{history.topic}")["messages"] == len(history.committed())
    restart(history)
    assert_readers_agree(history, "-restarted")
    assert consume(history, UNCOMMITTED) == (pairs(history.committed()), history.end)
    assert read_pages(history, "-1h")[:2] == (pairs(history.committed()), [])
    assert get_message(history, 0).json()["code"] == "message_not_found"

    history.write("b", "8")
    history.write(None, "9")
    request_upload(history)
    until(lambda: tiers(history.leader)["cloud"]["waiting_windows"])
    assert_readers_agree(history, "-open")
    assert rows() == pairs(history.committed())
    history.commit("b")
    upload(history)
    assert rows() == pairs(history.committed())


@pytest.mark.needs("minio")
def test_a_restore_from_the_bucket_reports_no_hidden_offset_as_a_gap(nodes, cloud):
    history = start(nodes, 1, cloud.settings)
    upload_hidden_ranges(history)
    history.node.stop()
    assert cloud.verify().records == len(history.committed())
    copy = nodes.make("restored", **cloud.settings)
    restored(cloud.settings, copy.directory, copy.bind_port)
    copy.start()
    history.cluster, history.node = [copy], copy
    expected = pairs(history.committed())
    found, gaps, _ = read_pages(history, limit=1)
    # A restore skips offsets, after the last marker.
    assert (found, [gap["from"] for gap in gaps]) == (expected, [history.end])
    assert consume(history, COMMITTED, max_bytes=1)[0] == expected
    queue = subscribe(history, order="none")
    assert payloads(queue.take(len(expected))) == history.values()
    assert (queue.pull(), queue.stat("lost")) == ([], 0)


@pytest.mark.needs("duckdb")
def test_compaction_of_the_bucket_keeps_the_hidden_offsets_of_other_topics(nodes, tmp_path):
    history = start(nodes, 1, settings_of(tmp_path / "objects"), cleanup_policy="compact")
    other = History(history.cluster, Producers(history.cluster))
    other.interleave()
    for value in ("old", "new"):
        history.write("a", value, key="k")
        history.commit("a")
    history.write("a", "aborted", key="k")
    history.abort("a")
    upload(history)
    del history.records[0]

    def is_compacted():
        compact(history.node)
        return read_pages(history)[0] == pairs(history.committed())

    until(is_compacted)
    restart(history)
    for one in (history, other):
        assert_readers_agree(one)
        assert one.describe()["high_offset"] == one.end


@pytest.mark.parametrize("store", ["cloud", "disk", "memory"])
@SIZES
def test_an_abandoned_transaction_cannot_fill_the_log(nodes, tmp_path, count, store):
    size = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(16 << 20)}
    disk = size | {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(64 << 20)}
    settings = {
        "cloud": disk | settings_of(tmp_path / "objects"),
        "disk": disk,
        "memory": size | {"SPRAWL_STORAGE_DISK_ENABLED": "false"},
    }
    history = start(nodes, count, settings[store], discard="old")
    history.write("a", "abandoned")
    history.write(None, "behind")
    # A topic in the same slot fills the same replicas.
    slot = slot_of(history.topic, history.partition)
    bulk = next(name for name in map("bulk{}".format, range(1 << 20)) if slot_of(name, 0) == slot)
    call(history.node, "PUT", f"topics/{bulk}", discard="old")
    for _ in range(160):
        body = {"topic": bulk, "payload": os.urandom(1 << 18).hex()}
        until(lambda body=body: post(history.node, "/publish", body).is_success)
    until(lambda: history.describe()["high_offset"] > history.end, "an abort marker is written")
    with pytest.raises(KafkaException):
        history.commit("a")
    found = ask(history.node, f"/v1/topics/{history.topic}/messages?from=earliest")["messages"]
    assert payloads(found) in ([["behind"]] if store == "cloud" else [["behind"], []])
