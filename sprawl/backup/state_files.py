"""Encode and decode the files of a backup that hold state records."""

import struct
from collections.abc import Iterable, Iterator
from itertools import starmap
from pathlib import Path
from typing import Final

from sprawl.backup.archive import STATES_FILE, Digest, write_file
from sprawl.errors import ObjectDamaged

# The lengths of a state record's key and value.
_STATE_HEADER: Final = struct.Struct("<HI")


def encode_state(key: bytes, value: bytes) -> bytes:
    """Encode a state record for ``read_states``."""
    return _STATE_HEADER.pack(len(key), len(value)) + key + value


def write_states(folder: Path, states: Iterable[tuple[bytes, bytes]]) -> Digest:
    """Write all state records below ``folder``, and return the file's digest."""
    return write_file(folder / STATES_FILE, starmap(encode_state, states))


def read_states(file: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield the state records in a file. Raises ObjectDamaged."""
    remaining_bytes = file.stat().st_size
    with file.open("rb") as stream:
        while remaining_bytes:
            header = stream.read(_STATE_HEADER.size).ljust(_STATE_HEADER.size)
            key_bytes, value_bytes = _STATE_HEADER.unpack(header)
            remaining_bytes -= _STATE_HEADER.size + key_bytes + value_bytes
            if remaining_bytes < 0:
                raise ObjectDamaged(f"{file} is corrupt: its last record is incomplete")
            yield stream.read(key_bytes), stream.read(value_bytes)
