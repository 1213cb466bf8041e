"""The database of state records: named, checksummed values that are stored beside the log.

Each record's key and value are defined by the module that uses it; docs/design/formats.md lists
them. A read raises LogDamaged on a checksum mismatch.
"""

import contextlib
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from sprawl.errors import LogDamaged
from sprawl.log.store.environment import (
    FOLDER_NAME,
    Cursor,
    Environment,
    SkipTo,
    Transaction,
    View,
    read_closed,
)

StateChanges = tuple[dict[bytes, bytes], list[bytes]]
"""State records to write, and state keys to delete."""

_COUNTER: Final = struct.Struct("<B3xIQ")
_COUNTER_VERSION: Final = 1
_CHECKSUM_BYTES: Final = 4


def encode_counter(number: int, epoch: int = 0) -> bytes:
    """Encode a number as a state value, with its leader ``epoch`` if it is a sequence."""
    return _COUNTER.pack(_COUNTER_VERSION, epoch, number)


def decode_counter(name: bytes, value: bytes) -> int:
    """Return the number in the state record ``name``. Raises LogDamaged if it is malformed."""
    if len(value) != _COUNTER.size or value[0] != _COUNTER_VERSION:
        raise LogDamaged(
            f"state {name.decode()} of the log is malformed, expected a version 1 counter"
        )
    number: int = _COUNTER.unpack(value)[2]
    return number


def counter_epoch(value: bytes) -> int:
    """Return the epoch of a value that ``decode_counter`` has validated, or 0 if it has none."""
    epoch: int = _COUNTER.unpack(value)[1]
    return epoch


class StateView(View):
    """A consistent view of the state records, whose reads verify checksums."""

    def get(self, key: bytes) -> memoryview | None:
        """Return a record's value, or None."""
        stored = super().get(key)
        return None if stored is None else memoryview(_verified(key, stored))

    def _found(self, is_found: bool, prefix: bytes) -> tuple[bytes, memoryview] | None:
        found = super()._found(is_found, prefix)
        return found and (found[0], memoryview(_verified(found[0], found[1])))


class _UnverifiedView(View):
    def get(self, key: bytes) -> memoryview | None:
        """Return a record's value, or None."""
        stored = super().get(key)
        return None if stored is None else stored[:-_CHECKSUM_BYTES]

    def _found(self, is_found: bool, prefix: bytes) -> tuple[bytes, memoryview] | None:
        found = super()._found(is_found, prefix)
        return found and (found[0], found[1][:-_CHECKSUM_BYTES])


class StateStore:
    """Reads and writes the state records of one log."""

    def __init__(self, environment: Environment) -> None:
        self._environment: Final = environment

    def get(self, name: bytes) -> bytes | None:
        """Return a record's value, or None."""
        environment = self._environment
        with environment.reading() as txn:
            stored = txn.get(name, db=environment.databases["state"])
            return None if stored is None else _verified(name, stored)

    def get_counter(self, name: bytes, default: int = 0) -> int:
        """Return the number in a record that ``encode_counter`` encoded, or ``default``."""
        value = self.get(name)
        return default if value is None else decode_counter(name, value)

    def items(
        self, prefix: bytes = b"", skip_to: SkipTo | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records whose keys start with ``prefix``, in key order."""
        for name, stored in self._environment.items("state", prefix, skip_to):
            yield name, _verified(name, stored)

    def names(self, prefix: bytes) -> list[bytes]:
        """Return the sorted keys that start with ``prefix``, without reading their values."""
        with self.view() as states:
            return states.keys(prefix)

    def sizes(self, prefix: bytes) -> list[tuple[bytes, int]]:
        """Return the sorted keys that start with ``prefix``, each with its value's size."""
        environment, found = self._environment, list[tuple[bytes, int]]()
        with environment.reading() as txn, txn.cursor(environment.databases["state"]) as cursor:
            has_item = cursor.set_range(prefix)
            while has_item and (name := bytes(cursor.key())).startswith(prefix):
                found.append((name, len(cursor.value())))
                has_item = cursor.next()
        return found

    @contextlib.contextmanager
    def view(self) -> Iterator[StateView]:
        """Open a consistent view of the records for the duration of the ``with`` block."""
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["state"]) as cursor:
            yield StateView(cursor)

    @contextlib.contextmanager
    def unverified_view(self) -> Iterator[View]:
        """Like ``view``, but neither copy nor verify the values. They need their own checksum."""
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["state"]) as cursor:
            yield _UnverifiedView(cursor)

    def put(self, states: Mapping[bytes, bytes], deletes: Iterable[bytes] = ()) -> None:
        """Write ``states`` and then delete the keys ``deletes``, in one synced transaction."""
        with self._environment.writing("writing the log") as txn:
            self.write(txn, states, deletes)

    def write(
        self, txn: Transaction, states: Mapping[bytes, bytes], deletes: Iterable[bytes] = ()
    ) -> None:
        """Make the changes of ``put`` as part of a larger transaction."""
        database = self._environment.databases["state"]
        for name, value in states.items():
            txn.put(name, value + _checksum(name, value), db=database)
        for name in deletes:
            txn.delete(name, db=database)


def first_states(directory: Path, prefixes: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
    """Read the first state record under each prefix from a closed log, without modifying it.

    A prefix without a record yields None. So does every prefix if the files are unreadable; opening
    the log reports the cause.
    """

    def read(cursor: Cursor) -> list[tuple[bytes, bytes] | None]:
        found = [StateView(cursor).seek_ge(prefix, prefix) for prefix in prefixes]
        return [record and (record[0], bytes(record[1])) for record in found]

    return read_closed(directory / FOLDER_NAME, "state", read) or [None for _ in prefixes]


def _checksum(name: bytes, value: bytes) -> bytes:
    return zlib.crc32(value, zlib.crc32(name)).to_bytes(_CHECKSUM_BYTES, "little")


def _verified(name: bytes, stored: bytes | memoryview) -> bytes:
    """Verify and strip the checksum of a stored value."""
    value = bytes(stored[:-_CHECKSUM_BYTES])
    if _checksum(name, value) != stored[-_CHECKSUM_BYTES:]:
        raise LogDamaged(
            f"state {name.decode(errors='replace')} of the log has a checksum mismatch"
        )
    return value
