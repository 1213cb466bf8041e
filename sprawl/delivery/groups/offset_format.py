"""The stored form of committed offsets. ``sprawl._hot.offset_records`` encodes it."""

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec
import orjson
import xxhash
from msgspec import Struct

from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.log.checkpoint.kinds import COMMITTED_OFFSET_KINDS, kind_code

_OFFSET_KEY_PREFIX: Final = kind_code("OFFSET")
_NEGATIVE_OFFSET_KEY_PREFIX: Final = kind_code("NEGATIVE_OFFSET")
# The following are separate records, which an offset from an older version may lack.
_LEADER_EPOCH_KEY_PREFIX: Final = kind_code("OFFSET_LEADER_EPOCH")
_TOPIC_ID_KEY_PREFIX: Final = kind_code("OFFSET_TOPIC_ID")
_METADATA_KEY_PREFIX: Final = kind_code("OFFSET_METADATA")
_TOPIC_ID_VALUE_FORMAT: Final = struct.Struct(">Qq")
_NO_TOPIC_ID_VALUE: Final = _TOPIC_ID_VALUE_FORMAT.pack(0, -1)
_EPOCH_VALUE_FORMAT: Final = struct.Struct(">iq")
_NO_EPOCH_VALUE: Final = _EPOCH_VALUE_FORMAT.pack(-1, -1)
_decode_offset: Final = msgspec.json.Decoder(tuple[str, str, int, int, int]).decode
_decode_metadata: Final = msgspec.json.Decoder(tuple[int, str]).decode

MIRRORED_EPOCH: Final = -(1 << 31)
"""The leader epoch that marks an offset as copied from a mirror's source. Clients see -1."""

Place = tuple[str, str, int]
"""Group, topic, partition."""


class Committed(Struct, frozen=True, gc=False):
    """A group's next offset in a partition, and the commit time in Unix nanoseconds."""

    offset: int
    """A Kafka client may store a negative offset, which means that the group has no position."""
    at_ns: int
    topic_id: int = 0
    """0 if the topic did not exist or an older version wrote the offset."""
    metadata: str = ""
    """Text that a Kafka client stored with the offset."""
    leader_epoch: int = -1
    """The Kafka leader epoch of the last consumed record, or -1."""


def offset_digest(place: Place) -> bytes:
    """Return the part that the keys of an offset's records share."""
    return xxhash.xxh3_128_digest(orjson.dumps(place))


def read_offsets(found: Mapping[bytes, bytes]) -> Iterator[tuple[Place, Committed]]:
    """Decode the offsets among a slot's records."""
    # Both keys exist if an older version committed last.
    return filter(None, (_read_offset(found, key[1:]) for key in filter(_is_offset, found)))


def offset_slots(records: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Map the key of each record of an offset to the slot that should store it."""
    slots: dict[bytes, int] = {}
    for key in filter(_is_offset, records):
        if (offset := decode_or_log("offset", key, records[key], _decode_offset)) is not None:
            slot = slot_of_group(offset[0])
            slots |= {kind + key[1:]: slot for kind in COMMITTED_OFFSET_KINDS}
    return slots


def read_optional[T](
    found: Mapping[bytes, bytes], key: bytes, decode: Callable[[bytes], T], default: bytes
) -> T:
    """Decode a record that adds to another one, or ``default`` if it is absent or invalid."""
    return decode_or_log("group", key, found.get(key, default), decode) or decode(default)


def _is_offset(key: bytes) -> bool:
    return key[:1] in (_OFFSET_KEY_PREFIX, _NEGATIVE_OFFSET_KEY_PREFIX)


def _read_offset(found: Mapping[bytes, bytes], digest: bytes) -> tuple[Place, Committed] | None:
    if (key := _OFFSET_KEY_PREFIX + digest) not in found:
        key = _NEGATIVE_OFFSET_KEY_PREFIX + digest
    if (fields := decode_or_log("offset", key, found[key], _decode_offset)) is None:
        return None
    name, topic, partition, offset, at_ns = fields
    topic_id, topic_ns = read_optional(
        found, _TOPIC_ID_KEY_PREFIX + digest, _TOPIC_ID_VALUE_FORMAT.unpack, _NO_TOPIC_ID_VALUE
    )
    metadata_ns, metadata = read_optional(
        found, _METADATA_KEY_PREFIX + digest, _decode_metadata, b'[-1,""]'
    )
    leader_epoch, epoch_ns = read_optional(
        found, _LEADER_EPOCH_KEY_PREFIX + digest, _EPOCH_VALUE_FORMAT.unpack, _NO_EPOCH_VALUE
    )
    # Older versions rewrote only some of the records, so the others may be stale.
    return (name, topic, partition), Committed(
        offset,
        at_ns,
        topic_id if topic_ns == at_ns else 0,
        metadata if metadata_ns == at_ns else "",
        leader_epoch if epoch_ns == at_ns else -1,
    )
