"""The database of window indexes.

A key starts with the first position of its window and a section number. The native index builder
defines the rest of the key and the values; see docs/design/formats.md.
"""

import contextlib
import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final

from sprawl._native import Slice
from sprawl.log.store.environment import Environment, SkipTo, Transaction, View, delete_keys
from sprawl.log.store.summary_store import delete_summaries, delete_summaries_below

Item = tuple[bytes, bytes | memoryview | Slice]
"""A key and value to write."""

_WINDOW_KEY_STRUCT: Final = struct.Struct(">Q")
WINDOW_KEY_BYTES: Final = _WINDOW_KEY_STRUCT.size

window_key: Final = _WINDOW_KEY_STRUCT.pack
"""Returns the prefix of all index keys of the window at a position."""

section_key: Final = struct.Struct(">QB").pack
"""Returns the prefix of the index keys of a window's position and a ``Section``."""


class Section(IntEnum):
    """The sections of a window's index."""

    HEADER = 0
    PARTITIONS = 1
    """The batches, ordered by topic, partition and offset."""
    SLOTS = 2
    """The entries, ordered by slot and sequence."""
    BLOOM = 3
    STATE = 4
    """The latest record of each key of the internal topics, from which checkpoints are made."""
    EXPIRIES = 5
    KEYS = 6
    """The idempotency keys."""
    PRODUCERS = 7
    TRANSACTIONS = 8
    """The transactional batches and markers, in log order."""


DEDUP_SECTIONS: Final = (Section.KEYS, Section.PRODUCERS)


def section_values(items: Iterable[Item], section: Section) -> Iterator[bytes]:
    """Yield the values of one section from the ``items`` of a window's index."""
    return (bytes(value) for key, value in items if key[WINDOW_KEY_BYTES] == section)


class IndexStore:
    """Reads window indexes. ``LogStore`` writes them, together with state records."""

    def __init__(self, environment: Environment) -> None:
        self._environment: Final = environment

    @contextlib.contextmanager
    def view(self) -> Iterator[View]:
        """Open a consistent view of all indexes for the duration of the ``with`` block."""
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["index"]) as cursor:
            yield View(cursor)

    def seek_le(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the pair with the greatest key <= ``key``, if it has ``prefix``."""
        with self.view() as view:
            found = view.seek_le(key, prefix)
            return None if found is None else (found[0], bytes(found[1]))

    def seek_ge(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the pair with the least key >= ``key``, if it has ``prefix``."""
        with self.view() as view:
            found = view.seek_ge(key, prefix)
            return None if found is None else (found[0], bytes(found[1]))

    def items(
        self, prefix: bytes = b"", skip_to: SkipTo | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs whose keys start with ``prefix``, in key order."""
        return self._environment.items("index", prefix, skip_to)

    def values(self, first_lsn: int, section: Section) -> Iterator[bytes]:
        """Yield the values of one section of the window at ``first_lsn``, in key order."""
        return (value for _, value in self.items(section_key(first_lsn, section)))

    def write(self, txn: Transaction, items: Iterable[Item], deletes: Iterable[bytes]) -> None:
        """Delete the keys ``deletes``, write ``items``, and delete the summaries of their windows."""
        database, windows = self._environment.databases["index"], set()
        for key in deletes:
            txn.delete(key, db=database)
            windows.add(key[:WINDOW_KEY_BYTES])
        for key, value in items:
            txn.put(key, value, db=database)
            windows.add(key[:WINDOW_KEY_BYTES])
        delete_summaries(self._environment, txn, windows)

    def delete_summary(self, first_lsn: int) -> None:
        """Delete the summary that covers the window at ``first_lsn``, in its own transaction."""
        with self._environment.writing("writing the log") as txn:
            delete_summaries(self._environment, txn, [window_key(first_lsn)])

    def drop(self, txn: Transaction, end_lsn: int, count_max: int) -> int:
        """Delete up to ``count_max`` values of the windows below ``end_lsn``, and count them."""
        delete_summaries_below(self._environment, txn, window_key(end_lsn))
        with txn.cursor(self._environment.databases["index"]) as cursor:
            return delete_keys(cursor, window_key(end_lsn), count_max)
