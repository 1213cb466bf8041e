"""How a restore combines the metadata object with the topic records of uploads."""

import hashlib
import struct

import pytest
from msgspec.structs import replace

from sprawl.cloud.commit.metadata import BucketMetadata, encode_metadata
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.commit.topic_records import merge_topics
from sprawl.cloud.store.layout import METADATA_KEY, SUBSCRIPTIONS_KEY, build_name
from sprawl.cloud.tools.readable_rows import find_readable
from sprawl.errors import BucketTooNew, ObjectDamaged
from sprawl.log.checkpoint.records import subscription_states
from tests.models import segment
from tests.models.bucket import FolderBucket, filled, topic_record
from tests.unit.cloud.restores import ORDERS, SIZES, named, open_bucket, restored, states

EMPTY = BucketMetadata({}, {}, [], {}, taken_ns=segment.APPEND_NS)


def key(topic_id):
    return topic_id.to_bytes(8, "big")


@pytest.mark.parametrize("has_later_upload", [False, True])
def test_the_snapshot_overrides_only_the_uploads_it_covers(tmp_path, has_later_upload):
    bucket = FolderBucket(tmp_path)
    covers = {slot: last for slot, _, _, last in bucket.move(segment.window())[0].covers}
    expected = {key(ORDERS): topic_record("orders.eu", deleted_ns=9), key(99): topic_record("idle")}
    bucket.put(METADATA_KEY, encode_metadata(replace(EMPTY, covers=covers, topics=expected)))
    if has_later_upload:
        bucket.move(segment.window(start=6))
        expected |= {key(i): topic_record(segment.TOPICS[i]) for i in (ORDERS, SIZES)}
    restored(bucket, tmp_path / "data")
    assert named(states(tmp_path / "data"), b"topic:") == expected


def test_the_metadata_object_overrides_the_topics_of_a_pending_build(tmp_path):
    bucket = FolderBucket(tmp_path)
    pending = (build_name(bucket.move(segment.window())[0].key),)
    topics = {key(ORDERS): topic_record("orders.eu", deleted_ns=9)}
    bucket.put(METADATA_KEY, encode_metadata(replace(EMPTY, topics=topics, pending_builds=pending)))
    restored(bucket, tmp_path / "data")
    # The coordinator may not have known the other topic yet.
    expected = topics | {key(SIZES): topic_record(segment.TOPICS[SIZES])}
    assert named(states(tmp_path / "data"), b"topic:") == expected
    # `tier query` omits the deleted topic too.
    assert list(find_readable(open_bucket(bucket)).topics) == [SIZES]


@pytest.mark.parametrize("is_superseded", [False, True])
def test_the_newer_copy_of_the_subscriptions_is_restored(tmp_path, is_superseded):
    bucket = filled(tmp_path)
    of_commit, of_metadata = {b"s" + key(1): b"commit"}, {b"s" + key(2): b"metadata"}
    data = pack_states(list(of_commit.items()))
    bucket.put(SUBSCRIPTIONS_KEY, data)
    sha256 = hashlib.sha256(data if is_superseded else b"").digest()
    metadata = replace(EMPTY, subscriptions=of_metadata, superseded_subscriptions_sha256=sha256)
    bucket.put(METADATA_KEY, encode_metadata(metadata))
    restored(bucket, tmp_path / "data")
    found = states(tmp_path / "data")
    both = subscription_states(of_commit | of_metadata)
    expected = subscription_states(of_metadata if is_superseded else of_commit)
    assert {name: found[name] for name in both if name in found} == expected


def test_the_newest_topic_keeps_a_reused_name():
    old, new = topic_record("a", ttl_history=[(1, 60)]), topic_record("a")
    topics = merge_topics([{key(9): old}, {key(8): new}], now_ns=77)
    assert topics[key(8)].record == new
    assert topics[key(9)].record == topic_record("a", deleted_ns=77, ttl_history=[(1, 60)])


@pytest.mark.parametrize(("version", "error"), [(1, ObjectDamaged), (3, BucketTooNew)])
def test_a_topic_record_of_another_version_is_rejected(version, error):
    record = bytes([version]) + topic_record("a")[1:]
    with pytest.raises(error, match=f"version {version}"):
        merge_topics([{key(9): record}], now_ns=1)


def test_a_stale_record_does_not_shrink_a_topic():
    stale = topic_record("a")
    grown = stale[:4] + struct.pack("<I", 4) + stale[8:]
    assert merge_topics([{key(9): grown}, {key(9): stale}], now_ns=1)[key(9)].record == grown


@pytest.mark.parametrize(
    "data",
    [b"", b"garbage", encode_metadata(EMPTY)[:-1]],
    ids=["empty", "garbage", "truncated"],
)
def test_an_unreadable_snapshot_fails_the_restore_unless_skipped(tmp_path, data):
    bucket = filled(tmp_path)
    bucket.put(METADATA_KEY, data)
    with pytest.raises(ObjectDamaged, match="metadata object"):
        restored(bucket, tmp_path / "data")
    summary, skipped = restored(bucket, tmp_path / "data", skips=True)
    assert (summary.topics, skipped) == (2, [METADATA_KEY])
