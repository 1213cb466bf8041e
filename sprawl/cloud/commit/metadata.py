"""The metadata object: the part of a cluster's state that its segments do not describe.

A segment names only the topics it has messages of, as they were at upload time. The object adds
empty topics and later changes. Only a restore reads it. It is stored as zlib-compressed
MessagePack; zlib's checksum detects corruption.
"""

import zlib
from typing import Final

import msgspec

from sprawl.cloud.store.compatibility import require_known_fields, require_known_kinds
from sprawl.cloud.store.layout import METADATA_KEY
from sprawl.common.features import IMPLIED_LEVEL
from sprawl.errors import ObjectDamaged
from sprawl.limits import OBJECT_BYTES_MAX
from sprawl.util.decoding import prepared

_VERSION: Final = 1
_DECODED_BYTES_MAX: Final = 4 * OBJECT_BYTES_MAX
_FIELDS_DECODER: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])


class BucketMetadata(msgspec.Struct, frozen=True):
    """Topics, offsets and subscriptions as the coordinator saw them."""

    covers: dict[int, int]
    """Last uploaded sequence of each slot. An upload beyond it was not committed yet."""
    topics: dict[bytes, bytes]
    """Records of ``$sys.topics``, including deleted topics that can still be undeleted."""
    offsets: list[tuple[int, int, int, int]]
    """Topic id, partition, log start offset and minimum end offset, unless both are 0."""
    subscriptions: dict[bytes, bytes]
    """Records of ``$sys.subscriptions``."""
    taken_ns: int
    version: int = _VERSION
    pending_builds: tuple[str, ...] = ()
    """Builds that were being uploaded. Their topic records are older than ``topics``."""
    superseded_subscriptions_sha256: bytes = b""
    """The hash of the ``_sprawl/subscriptions`` object that ``subscriptions`` supersedes."""
    transaction_recovery_point_ns: int = 0
    """Every transactional batch from before this time is uploaded. 0 means unknown."""
    broker_ids: dict[str, int] = {}
    """The Kafka broker id of each member."""
    mirror_gaps: list[tuple[int, int, int, bytes]] = []
    """Slot, topic id, partition and hidden offsets of each partition that has any."""
    recovery_point_ns: int | msgspec.UnsetType = msgspec.UNSET
    """Every message from before this time is uploaded. Absent if unknown, or before level 12."""
    created_level: int = IMPLIED_LEVEL
    """The feature level at which the cluster was created."""


def encode_metadata(metadata: BucketMetadata) -> bytes:
    """Return the contents of the metadata object."""
    return zlib.compress(msgspec.msgpack.encode(metadata), level=1)


def decode_metadata(data: bytes) -> BucketMetadata:
    """Parse the object. Raise BucketTooNew, or ObjectDamaged if it is corrupt."""
    inflater = zlib.decompressobj()
    try:
        packed = inflater.decompress(data, _DECODED_BYTES_MAX)
        # Only the end of the stream has the checksum.
        if not inflater.eof:
            raise ObjectDamaged("corrupt metadata object: the object is truncated")
        fields: dict[str, object] = {**_FIELDS_DECODER.decode(packed)}
        if isinstance(version := fields.get("version"), msgspec.Raw):
            fields["version"] = msgspec.msgpack.decode(version)
        require_known_fields(METADATA_KEY, fields, _VERSION, BucketMetadata.__struct_fields__)
        metadata = msgspec.msgpack.decode(packed, type=prepared(BucketMetadata))
    except (zlib.error, msgspec.MsgspecError) as error:
        raise ObjectDamaged(f"corrupt metadata object: {error}") from error
    if metadata.version != _VERSION:
        raise ObjectDamaged(f"unsupported metadata object version {metadata.version}")
    require_known_kinds(METADATA_KEY, metadata.subscriptions)
    return metadata
