"""The tools reject a bucket that a later release has written, even when told to skip corruption."""

import json
import zlib

import pytest
from msgspec import msgpack

from sprawl.cloud.commit.metadata import BucketMetadata, encode_metadata
from sprawl.cloud.commit.subscriptions_object import pack_states
from sprawl.cloud.store.layout import HISTORY_KEY, METADATA_KEY, SUBSCRIPTIONS_KEY, receipts_key
from sprawl.cloud.tools import listing
from sprawl.cloud.tools.readable_rows import find_readable
from sprawl.cloud.tools.verify import verify
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import BucketTooNew, Unavailable
from tests.models import segment
from tests.models.bucket import HISTORY, filled, topic_record, topics_copy
from tests.unit.cloud.restores import ORDERS, open_bucket, restored

LATER = SUPPORTED_FEATURE_LEVEL + 1
UNKNOWN_RECORD = {b"/\0\7" + b"Z" * 17: b"value"}
BUILD = f"day=2023-11-14/{'a' * 32}"


def marker(**fields):
    return lambda made: made.put(
        HISTORY_KEY, json.dumps(json.loads(made.read(HISTORY_KEY)) | fields).encode()
    )


def metadata(**fields):
    empty = encode_metadata(BucketMetadata({}, {}, [], {}, taken_ns=segment.APPEND_NS))
    return put(
        METADATA_KEY, zlib.compress(msgpack.encode(msgpack.decode(zlib.decompress(empty)) | fields))
    )


def put(key, data=b"contents"):
    return lambda made: made.put(key, data)


def rewrite(folder, edit):
    def apply(made):
        path = max(made.top.glob(f"_sprawl/{folder}/*/*"))
        path.write_bytes(edit(path.read_bytes()))

    return apply


def topic(at, value):
    record = bytearray(topic_record("orders.eu"))
    record[at] = value
    return rewrite("topics", lambda data: data + topics_copy({ORDERS: bytes(record)}))


# What a later release might write, and what the error says about it.
CHANGES = {
    "level": (marker(required_feature_level=LATER), f"requires feature level {LATER}"),
    "level-type": (marker(required_feature_level="12.1"), "unknown feature level '12.1'"),
    "marker-version": (marker(version=2), "history has format version 2"),
    "marker-field": (marker(cipher="aes"), 'history has the unknown field "cipher"'),
    "metadata-version": (metadata(version=2, covers=[]), "metadata has format version 2"),
    "metadata-field": (metadata(holds=[]), 'metadata has the unknown field "holds"'),
    "metadata-kind": (
        metadata(subscriptions=UNKNOWN_RECORD),
        "metadata has a record of an unknown",
    ),
    "object": (put("_sprawl/deletions"), "_sprawl/deletions is an unknown kind"),
    "folder": (put("_sprawl/topics-v2/a"), "_sprawl/topics-v2/ is an unknown kind"),
    "manifest-key": (put(f"_sprawl/manifest/{BUILD}-0000m1"), "0000m1 is an unknown kind"),
    "manifest-without-part": (put(f"_sprawl/manifest/{BUILD}"), "aaa is an unknown kind"),
    "topics-key": (put(f"_sprawl/topics/{BUILD}.2"), "a.2 is an unknown kind"),
    "manifest-version": (rewrite("manifest", lambda data: b"\4" + data[1:]), "manifest version 4"),
    "topic-version": (topic(0, 3), "topic record has format version 3"),
    "topics-record": (
        rewrite("topics", lambda data: data + pack_states([(b"schemas", b"1")])),
        "has an unknown record",
    ),
}
# A query reads no subscription records.
RECORD_KEYS = SUBSCRIPTIONS_KEY, receipts_key(HISTORY, 1 << 62, bytes(32))

TOOLS = {
    "restore": lambda made, path: restored(made, path, skips=True),
    "verify": lambda made, _: verify(open_bucket(made), lambda *_: None),
    "query": lambda made, _: find_readable(open_bucket(made)),
}


def assert_rejected(made, tools, path, message):
    for tool in tools:
        with pytest.raises(BucketTooNew, match="too new for Sprawl") as caught:
            TOOLS[tool](made, path)
        assert message in caught.value.detail
        assert not path.exists()


@pytest.mark.parametrize("name", CHANGES)
def test_every_tool_rejects_what_it_does_not_know(tmp_path, name):
    change, message = CHANGES[name]
    change(made := filled(tmp_path))
    assert_rejected(made, TOOLS, tmp_path / "data", message)


@pytest.mark.parametrize("key", RECORD_KEYS, ids=["subscriptions", "receipts"])
def test_an_unknown_kind_of_record_is_rejected(tmp_path, key):
    (made := filled(tmp_path)).put(key, pack_states(list(UNKNOWN_RECORD.items())))
    assert_rejected(made, ("restore", "verify"), tmp_path / "data", f"{key} has a record")


def test_an_unknown_folder_is_found_behind_a_large_one(tmp_path):
    made = filled(tmp_path)
    for number in range(150):
        made.put(f"_sprawl/owner/{number:016}", b"")
    made.put("_sprawl/pins/a", b"")
    assert_rejected(made, ["verify"], tmp_path / "data", "_sprawl/pins/ is")


def test_files_of_other_programs_are_ignored(tmp_path):
    made = filled(tmp_path)
    for key in ("_sprawl/.DS_Store", "_sprawl/topics_$folder$", "_sprawl/topics/notes.txt"):
        made.put(key, b"")
    made.put(f"data/{BUILD}-0000.parquet.crc", b"")
    assert restored(made, tmp_path / "data")[0].records == 36
    assert verify(open_bucket(made), pytest.fail).records == 36


def test_a_corrupt_manifest_is_not_taken_for_a_newer_one(tmp_path):
    rewrite("manifest", lambda data: b"\3" + data[1:-1] + b"?")(made := filled(tmp_path))
    assert len(restored(made, tmp_path / "data", skips=True)[1]) == 1


@pytest.mark.parametrize("key", [METADATA_KEY, SUBSCRIPTIONS_KEY])
def test_verify_reports_a_corrupt_object_that_a_restore_needs(tmp_path, key):
    (made := filled(tmp_path)).put(key, b"garbage")
    faults = []
    verify(open_bucket(made), lambda found, _: faults.append(found))
    assert faults == [key]


def raise_level_while_listing(monkeypatch, made, level):
    list_days = listing._list_days

    def raise_and_list(*arguments):
        marker(required_feature_level=level)(made)
        return list_days(*arguments)

    monkeypatch.setattr(listing, "_list_days", raise_and_list)


@pytest.mark.parametrize("tool", TOOLS)
def test_a_bucket_that_becomes_too_new_during_a_run_is_rejected(tmp_path, monkeypatch, tool):
    raise_level_while_listing(monkeypatch, made := filled(tmp_path), LATER)
    assert_rejected(made, [tool], tmp_path / "data", f"feature level {LATER}")


def test_a_restore_fails_if_the_level_rises_meanwhile(tmp_path, monkeypatch):
    raise_level_while_listing(monkeypatch, made := filled(tmp_path), 12)
    assert open_bucket(made).feature_level == 11
    with pytest.raises(Unavailable, match="was upgraded during the restore"):
        restored(made, tmp_path / "data")
    assert not (tmp_path / "data").exists()
    assert open_bucket(made).feature_level == 12
