"""A restore parses the topic records that have a partitioner or a cleanup policy."""

import struct

import pytest

from sprawl.cloud.tools.restore_topics import merge_topics
from sprawl.errors import ObjectDamaged
from tests.models.bucket import topic_record


def record_with(partitioner, policy, was_compacted):
    record = bytearray(topic_record(""))
    record[3] = 2
    return bytes(record) + struct.pack("<3B2Q", partitioner, policy, was_compacted, 60, 0) + b"a"


@pytest.mark.parametrize(
    ("settings", "is_sparse"),
    [((1, 0, 0), False), ((0, 1, 0), True), ((0, 2, 0), True), ((0, 0, 1), True)],
)
def test_a_name_reused_with_other_settings_has_one_live_topic(settings, is_sparse):
    topics = merge_topics([{b"old": topic_record("a")}, {b"new": record_with(*settings)}], 77)
    assert [topic.is_deleted for topic in topics.values()] == [True, False]
    assert topics[b"new"].is_sparse == is_sparse


def test_truncated_settings_are_rejected():
    with pytest.raises(ObjectDamaged, match="truncated"):
        merge_topics([{b"id": record_with(1, 1, 0)[:-5]}], 77)
