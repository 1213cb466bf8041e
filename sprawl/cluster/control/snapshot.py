"""The snapshot of what was agreed: one file, replaced whole.

In: the state's bytes with the entry that they end with. Out: the same at the next start, or on a
follower that was too far behind. Invariants: a file is whole or refused (``StartError``), and never
taken for an empty state; what came from a peer is kept only when its sum holds. Raises ``DiskFull``
and ``DiskFailed``. Source: docs/design/control.md.
"""

import errno
import os
import struct
from pathlib import Path
from typing import Final

import msgspec
import xxhash
from msgspec import Struct

from sprawl import portable
from sprawl.errors import DiskFailed, DiskFull, StartError
from sprawl.limits import CONTROL_SNAPSHOT_BYTES_MAX
from sprawl.log.place import sync_folder

SNAPSHOT_NAME: Final = "snapshot"
_MAGIC: Final = b"SPRS"
_VERSION: Final = 1
_HEAD: Final = struct.Struct("<4sB3xQ")
_SUM: Final = struct.Struct("<Q")
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


class Snapshot(Struct, frozen=True, array_like=True):
    """The state once the entry ``index`` was applied; ``voters`` are those of that time."""

    index: int
    term: int
    command: bytes
    previous_term: int
    voters: tuple[str, ...]
    state: bytes


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Snapshot)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """The bytes of the file, which are those that a follower gets."""
    body = _encoder.encode(snapshot)
    data = _HEAD.pack(_MAGIC, _VERSION, len(body)) + body
    return data + _SUM.pack(xxhash.xxh3_64_intdigest(data))


def decode_snapshot(data: bytes) -> Snapshot:
    """Raises ValueError that says what is wrong with the bytes."""
    end = len(data) - _SUM.size
    if end < _HEAD.size:
        raise ValueError(f"it has {len(data)} bytes")
    magic, version, length = _HEAD.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("it is no snapshot")
    if version != _VERSION:
        raise ValueError(f"it has version {version}, this node reads {_VERSION}")
    if _HEAD.size + length != end:
        raise ValueError(f"it has {len(data)} bytes, not the {length} that it names")
    if _SUM.unpack_from(data, end)[0] != xxhash.xxh3_64_intdigest(data[:end]):
        raise ValueError("it does not hold its sum")
    return _decoder.decode(data[_HEAD.size : end])


def load_snapshot(folder: Path) -> Snapshot | None:
    """None when there is none yet. Raises StartError for one that is not whole."""
    name = folder / SNAPSHOT_NAME
    try:
        return decode_snapshot(name.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise StartError(
            f"{name}: {error}. Put back a sound copy of the whole directory, or remove the node "
            "from its cluster and start it with an empty one",
            code="directory_unreadable",
        ) from error


def store_snapshot(folder: Path, data: bytes) -> None:
    """Replaces the file; durable on return. Raises DiskFull, DiskFailed: the old one stays."""
    assert len(data) <= CONTROL_SNAPSHOT_BYTES_MAX, "the state is bounded"
    fresh = folder / (SNAPSHOT_NAME + ".new")
    try:
        flags = os.O_CREAT | os.O_TRUNC | os.O_WRONLY | os.O_CLOEXEC
        with os.fdopen(os.open(fresh, flags, 0o600), "wb") as file:
            file.write(data)
            file.flush()
            portable.fsync(file.fileno())
        fresh.replace(folder / SNAPSHOT_NAME)
        sync_folder(folder)
    except OSError as error:
        reason = f"the snapshot of the cluster was not written: {error.strerror or error}"
        raise (DiskFull if error.errno in _FULL else DiskFailed)(reason) from error
