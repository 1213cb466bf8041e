"""Decode the topic records in a bucket, and find the latest state of each topic. No I/O."""

import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple

from sprawl.cloud.commit.metadata import BucketMetadata
from sprawl.cloud.store.compatibility import too_new_error
from sprawl.common.model import REDRIVE_CHECKPOINTS_SUFFIX, REDRIVE_TOPIC_PREFIX
from sprawl.errors import ObjectDamaged

# The fixed part of a topic record (docs/design/formats.md): version, flags, partitions,
# deduplication window, creation and deletion time.
_RECORD_HEADER_STRUCT: Final = struct.Struct("<B2xBI36xQ8xqq")
_RECORD_VERSION: Final = 2
_DELETED_NS_STRUCT: Final = struct.Struct("<q")
_COUNT_BYTES: Final = 2
_TTL_ENTRY_BYTES: Final = 16
_HAS_PURGE: Final = 1
_PURGE_ENTRY: Final = struct.Struct("<Q")
_HAS_KEY_SETTINGS: Final = 2
# Whether the cleanup policy compacts, and whether an earlier one did.
_KEY_SETTINGS: Final = struct.Struct("<x??16x")
_HAS_KAFKA_SETTINGS: Final = 4
# The number of hints, whose names and values follow these fields.
_KAFKA_SETTINGS: Final = struct.Struct("<2xB40x")
_HAS_EARLIER_LAYOUTS: Final = 16
# The time of the last change, which precedes the list of layouts.
_LAYOUTS_HEADER_BYTES: Final = 8
_LAYOUT_BYTES: Final = 3
_HAS_TAGGED_SETTINGS: Final = 32
# The number of settings, whose names and values follow.
_TAGGED_SETTINGS: Final = struct.Struct("<H")
_HAS_MIRROR: Final = 64
# Whether it was promoted, and the lengths of the source's two ids, which follow these fields.
_MIRROR: Final = struct.Struct("<?BB")
_TRUNCATED_ERROR_TEXT: Final = "a topic record in the bucket is truncated"


class Topic(NamedTuple):
    """A record of ``$sys.topics`` with the fields that a restore looks at."""

    record: bytes
    name: bytes
    partitions: int
    created_ns: int
    is_deleted: bool
    is_compacted: bool
    """Whether compaction may have removed records."""
    purged_below: tuple[int, ...] = ()
    """The offset below which each partition was purged."""
    is_active_mirror: bool = False
    dedup_window_s: int = 0

    @property
    def is_private(self) -> bool:
        """Whether the topic belongs to a subscription's redrives."""
        return self.name.startswith(REDRIVE_TOPIC_PREFIX.encode())

    @property
    def has_redrive_checkpoints(self) -> bool:
        return self.is_private and self.name.endswith(REDRIVE_CHECKPOINTS_SUFFIX.encode())


def latest_topics(
    metadata: BucketMetadata,
    builds: Sequence[str],
    read_records: Callable[[Sequence[str]], Iterable[Mapping[bytes, bytes]]],
    now_ns: int,
) -> dict[bytes, Topic]:
    """Merge the metadata object with the ``builds`` that it does not cover, given oldest first."""
    pending = set(metadata.pending_builds)
    before = read_records([build for build in builds if build in pending])
    after = read_records([build for build in builds if build not in pending])
    return merge_topics(chain(before, [metadata.topics], after), now_ns)


def merge_topics(sources: Iterable[Mapping[bytes, bytes]], now_ns: int) -> dict[bytes, Topic]:
    """Return the latest state of each topic id, given sets of records from oldest to newest.

    If several live topics have one name, the name was reused and the deletion never reached the
    bucket. All but the last one seen are marked deleted at ``now_ns``, and can be undeleted.
    """
    topics: dict[bytes, Topic] = {}
    for source in sources:
        for key, record in source.items():
            topic = parse_topic_record(record)
            previous = topics.pop(key, topic)
            # Topics only grow, so a record with fewer partitions came from a node that lagged.
            topics[key] = topic if topic.partitions >= previous.partitions else previous
    owners = {topic.name: key for key, topic in topics.items() if not topic.is_deleted}
    return {
        key: topic
        if topic.is_deleted or owners[topic.name] == key
        else _mark_deleted(topic, now_ns)
        for key, topic in topics.items()
    }


def parse_topic_record(record: bytes) -> Topic:
    """Decode a record of ``$sys.topics``. Raises BucketTooNew or ObjectDamaged."""
    if record and record[0] > _RECORD_VERSION:
        raise too_new_error("a topic record", f"format version {record[0]}")
    (version, flags, partitions, dedup_window_s, created_ns, deleted_ns), rest = _unpack_prefix(
        _RECORD_HEADER_STRUCT, record
    )
    if version != _RECORD_VERSION:
        raise ObjectDamaged(
            f"topic record version {version} is not supported, expected {_RECORD_VERSION}"
        )
    rest = _skip_list(rest, _TTL_ENTRY_BYTES)
    purged = b""
    if flags & _HAS_PURGE:
        after = _skip_list(rest, _PURGE_ENTRY.size)
        purged, rest = rest[_COUNT_BYTES : len(rest) - len(after)], after
    is_compacted = False
    if flags & _HAS_KEY_SETTINGS:
        policies, rest = _unpack_prefix(_KEY_SETTINGS, rest)
        is_compacted = any(policies)
    if flags & _HAS_KAFKA_SETTINGS:
        (hints_count,), rest = _unpack_prefix(_KAFKA_SETTINGS, rest)
        for _ in range(2 * hints_count):
            rest = _skip_list(rest, 1)
    if flags & _HAS_EARLIER_LAYOUTS:
        rest = _skip_list(rest[_LAYOUTS_HEADER_BYTES:], _LAYOUT_BYTES)
    if flags & _HAS_TAGGED_SETTINGS:
        (settings_count,), rest = _unpack_prefix(_TAGGED_SETTINGS, rest)
        for _ in range(2 * settings_count):
            rest = _skip_list(rest, 1)
    is_active_mirror = False
    if flags & _HAS_MIRROR:
        (is_promoted, *lengths), rest = _unpack_prefix(_MIRROR, rest)
        rest, is_active_mirror = rest[sum(lengths) :], not is_promoted
    if not rest:
        raise ObjectDamaged(_TRUNCATED_ERROR_TEXT)
    purged_below = tuple(offset for (offset,) in _PURGE_ENTRY.iter_unpack(purged))
    return Topic(
        record,
        rest,
        partitions,
        created_ns,
        deleted_ns != 0,
        is_compacted,
        purged_below,
        is_active_mirror,
        dedup_window_s,
    )


def _unpack_prefix(fields: struct.Struct, data: bytes) -> tuple[tuple[int, ...], bytes]:
    """Unpack ``fields`` from the start of ``data``, and return them with the remaining bytes."""
    if len(data) < fields.size:
        raise ObjectDamaged(_TRUNCATED_ERROR_TEXT)
    return fields.unpack_from(data), data[fields.size :]


def _skip_list(data: bytes, entry_bytes: int) -> bytes:
    count = int.from_bytes(data[:_COUNT_BYTES], "little")
    return data[_COUNT_BYTES + count * entry_bytes :]


def _mark_deleted(topic: Topic, now_ns: int) -> Topic:
    record = bytearray(topic.record)
    _DELETED_NS_STRUCT.pack_into(
        record, _RECORD_HEADER_STRUCT.size - _DELETED_NS_STRUCT.size, now_ns
    )
    return parse_topic_record(bytes(record))
