"""A restore parses the topic records that have optional settings before the name."""

import struct

import pytest

from sprawl.cloud.commit.topic_records import merge_topics
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.tools.readable_rows import find_readable
from sprawl.errors import ObjectDamaged
from tests.models import segment
from tests.models.bucket import CLUSTER, FolderBucket, topic_record
from tests.support.fakes.clock import ManualClock
from tests.support.storage.local import new_engine

KAFKA = {"kafka": {"hints": {"segment.ms": "60000", "compression.type": "lz4"}}}
TAGGED = {"tagged": {"$deleted_by_admin": True, "$dead_letter_sources": "a,b"}}


def record_with(partitioner, policy, was_compacted):
    record = bytearray(topic_record(""))
    record[3] = 2
    return bytes(record) + struct.pack("<3B2Q", partitioner, policy, was_compacted, 60, 0) + b"a"


@pytest.mark.parametrize(
    ("settings", "is_compacted"),
    [((1, 0, 0), False), ((0, 1, 0), True), ((0, 2, 0), True), ((0, 0, 1), True)],
)
def test_a_name_reused_with_other_settings_has_one_live_topic(settings, is_compacted):
    topics = merge_topics([{b"old": topic_record("a")}, {b"new": record_with(*settings)}], 77)
    assert [topic.is_deleted for topic in topics.values()] == [True, False]
    assert topics[b"new"].is_compacted == is_compacted


def test_truncated_settings_are_rejected():
    with pytest.raises(ObjectDamaged, match="truncated"):
        merge_topics([{b"id": record_with(1, 1, 0)[:-5]}], 77)


def stored_record(config, *, name="a", is_purged=False):
    engine = new_engine(0)
    engine.topics.put(name, config)
    if is_purged:
        engine.topics.purge(name, [7])
    ((_, record, _),) = engine.topics.export(None, 10)
    return record


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("more", [{}, KAFKA, {"kafka": {"max_batch_bytes": 1_000}}, KAFKA | TAGGED])
def test_every_section_that_the_engine_writes_is_parsed(more, policy, is_purged):
    record = stored_record({"cleanup_policy": policy, **more}, is_purged=is_purged)
    old, new = merge_topics([{b"old": topic_record("a")}, {b"new": record}], 77).values()
    assert (old.is_deleted, new.is_deleted) == (True, False)
    assert (new.name, new.is_compacted) == (b"a", policy == "compact")
    assert new.purged_below == ((7,) if is_purged else ())


def test_a_record_that_ends_before_its_name_is_rejected():
    record = stored_record({"cleanup_policy": "compact", **KAFKA, **TAGGED}, is_purged=True)
    for length in range(len(record)):
        with pytest.raises(ObjectDamaged, match="truncated"):
            merge_topics([{b"id": record[:length]}], 77)


def test_a_query_finds_topics_that_have_kafka_settings(tmp_path):
    made, names = FolderBucket(tmp_path), {key: f"topic-{key}" for key in segment.TOPICS}
    made.move(segment.window(), {key: stored_record(KAFKA, name=names[key]) for key in names})
    store = FolderStore(parse_location(made.endpoint, bucket=made.name, region=""))
    assert find_readable(Bucket(store, CLUSTER, ManualClock(segment.APPEND_NS))).topics == names
