"""Mirror one Sprawl node to another."""

import time

import pytest
from confluent_kafka.admin import NewPartitions

from sprawl.mirror.selection import Partition, Selection
from tests.kafka.mirror.clusters import Mirror, Side, wait_for_copy, wait_for_log
from tests.support.api.imports import IMPORT, SOURCE, import_body, record
from tests.support.kafka.deployment import deploy, result, unique
from tests.support.programs.child_process import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("kcat")]


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("source"), 1) as deployment:
        yield deployment


@pytest.fixture
def source(primary):
    return Side(primary.address())


@pytest.fixture
def mirror(source, sprawl):
    return Mirror(source.address, [sprawl.nodes[0].url])


def test_two_shards_follow_topics_partitions_configs_and_offsets(primary, source, target, mirror):
    topic = unique("grows")
    selection = ("--topics", f"{topic}.*", "--exclude", ".*-private")
    with mirror.running(*selection, "--shard=1/2"), mirror.running(*selection, "--shard=2/2"):
        source.create(f"{topic}-private")
        source.produce(source.create(topic, 1, {"segment.bytes": 1 << 25}), range(100))
        wait_for_copy(source, target, topic)
        result(source.admin.create_partitions([NewPartitions(topic, 3)]))
        source.produce(topic, range(100, 20_000))
        source.begin(topic, range(30)).abort_transaction()
        wait_for_copy(source, target, topic)

        source.trim(topic, 40)
        primary.call("PUT", f"/v1/topics/{topic}", json={"retention": {"age_s": 7200}})
        for offset in (70, 50):
            source.commit("a/b c", topic, offset, "note")
            wait_for(lambda: target.committed("a/b c", topic).offset == offset)  # noqa: B023
        wait_for(lambda: target.config_of(topic, "retention.ms") == "7200000")
        wait_for_copy(source, target, topic)
    assert target.committed("a/b c", topic).metadata.startswith("note")
    assert target.config_of(topic, "segment.bytes") == str(1 << 25)
    assert target.dump(topic) == source.dump(topic)
    assert f"{topic}-private" not in target.topics()
    assert sum(row["records"] for row in mirror.call("verify", *selection)) == 19_960
    target.trim(topic, 45)
    first, *_ = mirror.call("verify", *selection, status=1)
    assert first["result"] == "the target has deleted offset 44 before it expired"


def test_source_changes_during_a_pause_stop_only_their_topics(
    primary, source, sprawl, target, mirror
):
    topics = [source.create(f"paused-{name}") for name in ("expired", "recreated", "repartition")]
    expired, recreated, repartition = topics
    table = source.create(
        "paused-table", 1, {"cleanup.policy": "compact", "delete.retention.ms": 1}
    )
    for topic in (*topics, table):
        source.produce(topic, range(10))
    with mirror.running("--topics=paused-.*"):
        wait_for_copy(source, target, *topics, table)
        wait_for(lambda: sprawl.get(f"/v1/mirrors?prefix={table}")["mirrors"][0]["lag"] == 0)
    primary.recreate(recreated)
    for topic in topics:
        source.produce(topic, range(100, 120))
    source.trim(expired, 15)
    source.trim(repartition, 30)
    rows = mirror.call("verify", "--topics=paused-.*", status=1)
    assert rows[0]["result"] == "the target ends at offset 10, not 30"
    assert rows[1]["result"] == "offset 0 differs in its timestamp and key and value"

    with mirror.running("--topics=paused-.*") as copier:
        wait_for_copy(source, target, repartition)
        wait_for_log(copier, f"{table} was not copied for longer than delete.retention.ms")
        rows = mirror.call("status", "--topics=paused-.*", status=1)
        assert [row["topic"] for row in rows if row["state"] == "failed"] == [expired, recreated]
        assert "offsets 10 to 14" in rows[0]["error"] and "recreated" in rows[1]["error"]
        assert target.watermarks(expired) == target.watermarks(recreated) == (0, 10)
        assert "offsets 10 to 14" in mirror.promote(expired, status=1)
        sprawl.call("DELETE", f"/v1/topics/{recreated}").raise_for_status()
        wait_for_copy(source, target, recreated)
    with mirror.running("--topics=paused-.*", "--skip-expired") as copier:
        wait_for_copy(source, target, *topics)
        assert all(target.dump(topic) == source.dump(topic) for topic in topics)
        primary.call("DELETE", f"/v1/topics/{expired}").raise_for_status()
        wait_for_log(copier, "the source no longer lists it")
    assert target.watermarks(expired) == (15, 30)


def test_a_loss_is_reported_for_a_partition_that_was_empty(source, target, mirror):
    empty, trimmed = (source.create(f"unread-{name}") for name in ("empty", "trimmed"))
    source.produce(trimmed, range(20))
    source.trim(trimmed, 5)
    # The shard that creates a topic is not the one that copies it.
    shard = Selection(shards_count=2).has_partition(Partition(trimmed, 0)) + 1
    with mirror.running("--topics=unread-.*", f"--shard={shard}/2"):
        wait_for(lambda: {empty, trimmed} <= target.topics().keys())
        wait_for(lambda: target.watermarks(trimmed) == (5, 5))
    source.produce(empty, range(100))
    source.trim(empty, 60)
    with mirror.running("--topics=unread-.*") as copier:
        wait_for_log(copier, f"error: {empty} partition 0: the source deleted offsets 0 to 59")
        wait_for_copy(source, target, trimmed)
        assert target.watermarks(empty) == (0, 0) and trimmed not in copier.log
        assert "offsets 0 to 59" in mirror.promote(empty, status=1)
    with mirror.running("--topics=unread-.*", "--skip-expired") as copier:
        wait_for_log(copier, f"warning: {empty} partition 0: the source deleted offsets 0 to 59")
        wait_for_copy(source, target, empty)


def test_an_ordinary_topic_is_never_overwritten(source, target, mirror):
    topic = target.create(source.create(unique("taken")))
    source.produce(topic, range(5))
    row, *_ = mirror.call("plan", "--topics", topic, status=1)
    assert row["action"] == "reject" and "ordinary topic" in row["note"]
    with mirror.running("--topics", topic) as copier:
        wait_for_log(copier, "ordinary topic")
    assert "not a mirror topic" in mirror.promote(topic, status=3)
    assert target.watermarks(topic) == (0, 0)


def test_promotion_requires_an_unused_source_and_copies_the_rest(source, sprawl, target, mirror):
    source.produce(topic := source.create(unique("moves")), range(10))
    with mirror.running("--topics", topic):
        wait_for_copy(source, target, topic)
    transaction = source.begin(topic, range(10, 20))
    assert "has an open transaction" in mirror.promote(topic, status=1)
    transaction.commit_transaction()
    with source.consumer("readers") as member:
        member.subscribe([topic])
        wait_for(lambda: member.poll(0.1))
        assert "group readers has members" in mirror.promote(topic, status=1)
    with source.traffic(topic, 20) as sent:
        error = mirror.promote(topic, "--quiet-period=3s", status=1)
    assert "still receives records" in error
    assert sprawl.call("POST", f"/v1/topics/{topic}/messages", content="x").status_code == 409

    source.produce(topic, [len(sent) + 20])
    assert source.consume("readers", topic, 15) == list(range(15))
    expected = [{"topic": topic, "partition": 0, "end_offset": source.watermarks(topic)[1]}]
    source.commit("moved", topic, 5)
    with target.consumer("moved") as member:
        member.subscribe([topic])
        wait_for(lambda: member.poll(0.1))
        assert mirror.promote(topic) == mirror.promote(topic) == expected
    target.produce(topic, [len(sent) + 21])
    assert target.consume("readers", topic, len(sent) + 7) == list(range(15, len(sent) + 22))


def test_a_group_does_not_lose_expired_records_unnoticed(primary, source, sprawl, target, mirror):
    # An unpromoted mirror keeps old records as a Kafka segment does, although it has record time.
    path, now_ms = f"/v1/topics/{(topic := unique('aged'))}", int(time.time()) * 1000
    primary.call("PUT", path, json={"mirror": SOURCE, "retention": {"age_s": 3600}})
    records = [(at, now_ms - 7_200_000, None, b"0", None) for at in range(5)]
    records += [(6 + at, now_ms, None, b"%d" % at, None) for at in range(3)]
    body = import_body(0, records)
    primary.call("POST", f"{path}/messages?partition=0", content=body, headers=IMPORT)
    source.commit("behind", topic, 2)
    source.commit("current", topic, 5)
    notes = {row["name"]: row["note"] for row in mirror.call("plan", "--topics", topic)}
    assert "offsets exceed its retention" in notes[topic]
    assert "expired offsets 2 to" in notes["behind"] and notes["current"] is None
    with mirror.running("--topics", topic):
        wait_for(lambda: topic in target.topics() and target.watermarks(topic)[1] == 9)
    error = mirror.promote(topic, status=1)
    assert "group behind" in error and "group current" not in error
    mirror.promote(topic, "--skip-expired")
    assert target.consume("behind", topic, 6) == [0, 0, 0, 0, 1, 2]
    sprawl.call("PUT", path, json={"promoted_at_s": now_ms // 1000 - 3601}).raise_for_status()
    wait_for(lambda: target.watermarks(topic) == (5, 9), "retention")
    assert target.consume("current", topic, 3) == [0, 1, 2]


def test_a_truncated_source_stops_its_partition(source, sprawl, target, mirror):
    source.produce(topic := source.create(unique("truncated")), range(10))
    with mirror.running("--topics", topic):
        wait_for_copy(source, target, topic)
    # Give the target a record that the source has lost.
    path, body = f"/v1/topics/{topic}/messages?partition=0", import_body(10, [record(14)])
    sprawl.call("POST", path, content=body, headers=IMPORT).raise_for_status()
    assert "truncated" in mirror.promote(topic, status=1)
    with mirror.running("--topics", topic) as copier:
        wait_for_log(copier, "the source was truncated below offset 15")


def test_a_standby_takes_over_after_its_source_is_killed(tmp_path, sprawl, target):
    with deploy(tmp_path, 1) as primary:
        source = Side(primary.address())
        mirror = Mirror(source.address, [sprawl.nodes[0].url])
        primary.publish(topic := unique("events"), map(str, range(50)))
        with mirror.running() as copier:
            wait_for_copy(source, target, topic)
            primary.nodes[0].kill()
            primary.nodes[0].start()
            source.produce(topic, range(50, 100))
            assert source.consume("audit", topic, 60) == list(range(60))
            wait_for_copy(source, target, topic)
            wait_for(lambda: target.committed("audit", topic).offset == 60)
            records = source.dump(topic)
            primary.nodes[0].kill()
            error = mirror.promote(topic, status=1)
            assert "cannot reach the source" in error and "-httpPort" not in error
            wait_for_log(copier, "cannot reach the source")
            assert mirror.promote(topic, "--force", "--yes")[0]["end_offset"] == 100
    assert target.dump(topic) == records
    sprawl.publish(topic, ["100"])
    assert target.consume("audit", topic, 41) == list(range(60, 101))


def test_status_shows_the_source_topics_that_have_no_mirror(source, target, sprawl, mirror):
    prefix = unique("status")
    absent, ordinary, promoted = (source.create(f"{prefix}-{name}", 1) for name in "abc")
    target.create(ordinary, 1)
    source.produce(promoted, range(1))
    with mirror.running("--topics", promoted):
        wait_for_copy(source, target, promoted)
    sprawl.call("POST", f"/v1/topics/{promoted}:promote").raise_for_status()
    rows = mirror.call("status", "--source", source.address, f"--topics={prefix}.*", status=1)
    assert {row["topic"]: row["state"] for row in rows} == {absent: "missing", ordinary: "missing"}
