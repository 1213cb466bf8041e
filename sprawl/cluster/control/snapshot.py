"""The Raft snapshot file, which is checksummed and replaced atomically.

It is loaded at startup and sent to followers that are too far behind. A corrupt file raises
StartError and is never treated as an empty state.
"""

import errno
import struct
from pathlib import Path
from typing import Final

import msgspec
import xxhash
from msgspec import Struct

from sprawl.errors import DiskFailed, DiskFull, StartError
from sprawl.limits import CONTROL_SNAPSHOT_BYTES_MAX
from sprawl.log.store.filesystem import sync_folder
from sprawl.system.atomic_files import write_atomically

SNAPSHOT_NAME: Final = "snapshot"
_MAGIC: Final = b"SPRS"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("<4sB3xQ")
_CHECKSUM: Final = struct.Struct("<Q")
_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Snapshot(Struct, frozen=True, array_like=True):
    """The state machine and the voters after the entry at ``index`` was applied."""

    index: int
    term: int
    command: bytes
    previous_term: int
    voters: tuple[str, ...]
    state: bytes


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Snapshot)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """Encode a snapshot. The same bytes are stored on disk and sent to followers."""
    body = _encoder.encode(snapshot)
    data = _HEADER.pack(_MAGIC, _VERSION, len(body)) + body
    return data + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(data))


def decode_snapshot(data: bytes) -> Snapshot:
    """Verify and decode a snapshot. Raise ValueError if it is invalid."""
    end = len(data) - _CHECKSUM.size
    if end < _HEADER.size:
        raise ValueError(f"truncated to {len(data)} bytes")
    magic, version, length = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("not a Raft snapshot")
    if version != _VERSION:
        raise ValueError(f"it has version {version}, this node reads {_VERSION}")
    if _HEADER.size + length != end:
        raise ValueError(f"size is {len(data)} bytes, but the header declares a body of {length}")
    if _CHECKSUM.unpack_from(data, end)[0] != xxhash.xxh3_64_intdigest(data[:end]):
        raise ValueError("checksum mismatch")
    return _decoder.decode(data[_HEADER.size : end])


def load_snapshot(folder: Path) -> Snapshot | None:
    """Read the snapshot, or return None if there is none. Raise StartError if it is corrupt."""
    name = folder / SNAPSHOT_NAME
    try:
        return decode_snapshot(name.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise StartError(
            f"{name}: {error}. Restore an intact copy of the whole directory, or remove the node "
            "from its cluster and start it with an empty one",
            code="directory_unreadable",
        ) from error


def store_snapshot(folder: Path, data: bytes) -> None:
    """Durably replace the snapshot file. On DiskFull or DiskFailed the old file remains."""
    assert len(data) <= CONTROL_SNAPSHOT_BYTES_MAX, "the state is bounded"
    try:
        write_atomically(folder / SNAPSHOT_NAME, data, mode=0o600)
        sync_folder(folder)
    except OSError as error:
        reason = f"cannot write the Raft snapshot: {error.strerror or error}"
        raise (DiskFull if error.errno in _DISK_FULL_ERRNOS else DiskFailed)(reason) from error
