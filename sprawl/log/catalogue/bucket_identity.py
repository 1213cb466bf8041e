"""The stored ids that tie a log to its objects in a bucket, and its half of bucket fencing.

See docs/design/cloud.md, Ownership.

| state | key | value |
|---|---|---|
| ``history`` | | 16 bytes: id of the log that owns the objects in the bucket |
| ``cluster`` | | 16 bytes: object prefix; written before replicating, or once all replicas are bound |
| ``pledge`` | | 32 bytes: cluster id and history id agreed by replicas that enabled the tier later |
"""

import secrets
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from sprawl.errors import LogDamaged, StartError
from sprawl.log.catalogue.manifest_records import MANIFEST_STATE, OWNER_KEY
from sprawl.log.catalogue.schema import SEGMENTS
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.log_store import FORMAT_STATE, REPLICA_STATE, require_format
from sprawl.log.store.state_store import first_states

HISTORY_STATE: Final = b"history"
CLUSTER_STATE: Final = b"cluster"
BINDING_STATE: Final = b"pledge"

SEGMENT_STATES: Final = (SEGMENTS, MANIFEST_STATE)
"""A log refers to segments if it has a state record with one of these prefixes."""

TAKEOVER_STATE: Final = b"heir"
"""State key for a pending bucket takeover: the previous owner's history id, then ``SplitPositions``."""

_SPLIT_POSITION: Final = struct.Struct("<HIQ")
_ID_BYTES: Final = 16

SplitPositions = Mapping[int, tuple[int, int]]
"""The last (epoch, sequence) of each slot when a log continued without its other replicas."""


class OwnerRecord(msgspec.Struct, frozen=True):
    """The bucket generations that this log recognizes as its own. The highest ``serial`` wins."""

    serial: int = 0
    history: str = ""
    accepted: tuple[tuple[int, str], ...] = ()
    """Number and writer of the last known generation, and of every attempt to create the next."""
    fork_id: str = ""
    """Replaces the cluster id in the prefix after ``sprawlctl tier fork``."""
    is_behind: bool = False
    """The bucket had messages past the end of this log. Later appends would hide that."""

    def for_history(self, history: str) -> OwnerRecord:
        """Return this record if it belongs to the log identified by ``history``.

        Otherwise, as after a restore, return a blank record that keeps only ``serial``.
        """
        return self if self.history == history else OwnerRecord(self.serial, history)


_OWNER_DECODER: Final = msgspec.json.Decoder(OwnerRecord)


def decode_owner(value: bytes | None) -> OwnerRecord:
    """Decode a stored record. A log without one has a blank record."""
    try:
        return _OWNER_DECODER.decode(value or b"{}")
    except msgspec.MsgspecError as error:
        raise LogDamaged(f"invalid bucket owner record: {error}") from error


class BucketIdentity(Struct, frozen=True):
    """The stored ids that tie a log to its objects in the cloud bucket.

    ``history`` is the random id that marks the log's objects, or empty if unassigned.
    ``cluster_id`` is the object prefix, or empty to use the directory's own id. ``takeover_from``
    is the history id from which a restored log has yet to take over its segments. ``is_waiting``
    marks a replica that has not yet agreed on a bucket with its peers.
    """

    history: str
    has_segments: bool
    cluster_id: str = ""
    takeover_from: str = ""
    is_waiting: bool = False


def read_bucket_identity(directory: Path) -> BucketIdentity:
    """Read the ids that tie a closed log to its cloud objects, without modifying the log."""
    names = [HISTORY_STATE, CLUSTER_STATE, TAKEOVER_STATE, REPLICA_STATE, OWNER_KEY]
    history, cluster, pending_takeover, replica, owner, *segments = first_states(
        directory, [*names, *SEGMENT_STATES]
    )
    history_id = decode_id(HISTORY_STATE, history and history[1])
    fork_id = decode_owner(owner and owner[1]).for_history(history_id).fork_id
    return BucketIdentity(
        history_id,
        has_segments=any(segments),
        cluster_id=fork_id or decode_id(CLUSTER_STATE, cluster and cluster[1]),
        takeover_from=decode_id(
            TAKEOVER_STATE, pending_takeover and pending_takeover[1][:_ID_BYTES]
        ),
        is_waiting=replica is not None and cluster is None,
    )


def require_usable(directory: Path, *, has_cloud: bool) -> None:
    """Raise StartError if a log has an unsupported format or needs a cloud tier that is off.

    This runs the checks of ``open_tier`` early, on a closed log, without modifying it.
    """
    path = directory / FOLDER_NAME
    try:
        number, *segments = first_states(directory, [FORMAT_STATE, *SEGMENT_STATES])
        if number is not None:
            require_format(path, number[1])
    except LogDamaged:
        # A replica can recover from corruption, so leave that decision to `open_tier`.
        return
    if any(segments) and not has_cloud:
        raise cloud_is_off(path)


def cloud_is_off(path: Path) -> StartError:
    """Build the startup error for a log that has cloud segments while the cloud tier is off."""
    return StartError(
        f"the log in {path} has messages in the cloud tier, which is off: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys"
    )


def takeover_state(history: str, positions: SplitPositions) -> dict[bytes, bytes]:
    """Encode the state record for taking over the bucket of the log with id ``history``.

    ``positions`` is the last (epoch, sequence) of each slot when this log split from that one.
    """
    slots = b"".join(
        _SPLIT_POSITION.pack(slot, epoch, last) for slot, (epoch, last) in positions.items()
    )
    return {TAKEOVER_STATE: bytes.fromhex(history) + slots}


def decode_takeover(value: bytes) -> tuple[str, SplitPositions]:
    """Return the arguments of ``takeover_state``, which are empty for an empty value."""
    positions = _SPLIT_POSITION.iter_unpack(value[_ID_BYTES:])
    return value[:_ID_BYTES].hex(), {slot: (epoch, last) for slot, epoch, last in positions}


def new_history() -> bytes:
    """Generate a history id: the random id that marks one log's objects in a bucket.

    A log gets one when it starts using a bucket or is restored from one.
    """
    return secrets.token_bytes(_ID_BYTES)


def decode_id(name: bytes, value: bytes | None) -> str:
    """Return the 16-byte id in a state record as hex, or "" if there is none."""
    if value is None:
        return ""
    if len(value) != _ID_BYTES:
        raise LogDamaged(f"state {name.decode()} of the log has {len(value)} bytes, not 16")
    return value.hex()
