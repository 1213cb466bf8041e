"""Fill a new LMDB environment from an old one: copy its indexes and states, and add extents."""

import logging
import secrets
from array import array
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from sprawl._native import batch_ranges, check_index_value, encode_extent, window_header
from sprawl.errors import LogDamaged
from sprawl.limits import KIB, MIB, SLOTS_COUNT
from sprawl.log.store.environment import Database, Environment
from sprawl.log.store.files.layout import (
    CHECKPOINT_KEY,
    Checkpoint,
    ExtentKind,
    SpanKind,
    encode_checkpoint,
    lsn_key,
)
from sprawl.log.store.index_store import WINDOW_KEY_BYTES, Section
from sprawl.system.clock import SECOND_NS, Clock
from sprawl.upgrade.lmdb_log.fragments import Fragment, FragmentReader, SharedPage
from sprawl.upgrade.lmdb_log.tree import CorruptPage, DataFile, Value

_log: Final = logging.getLogger("sprawl.upgrade")
_TRANSACTION_BYTES: Final = 16 * MIB
_PROGRESS_INTERVAL_NS: Final = 5 * SECOND_NS
_ENTRY_LSN_INTERVAL_BYTES: Final = 32 * KIB
_ALL_SLOTS: Final = b"\xff" * (SLOTS_COUNT // 8)
# The limits of an extent; see docs/design/formats.md.
_SPANS_MAX: Final = 505
_SPAN_BYTES_MAX: Final = 2**29 - 1
_DATA_SPANS: Final = (SpanKind.ENTRIES, SpanKind.CONTINUATION)

_Item = tuple[bytes, bytes]


class Conversion:
    """Copies ``old`` into the empty environment ``new``. Call the methods in order.

    Corrupt values are copied as they are, and unreadable index values and fragments are left out.
    Recovery handles both as in any other log. ``fault`` describes a loss that it could not detect.
    """

    def __init__(self, old: DataFile, new: Environment, clock: Clock) -> None:
        self.fault = ""
        self.adopted_bytes = 0
        """The size of the payloads that the extents refer to."""
        self._old: Final = old
        self._new: Final = new
        self._clock: Final = clock
        self._reported_ns = clock.monotonic_ns()
        self._entry_lsns: Final = array("Q")
        self._sealed_lsn = 0

    def copy_states(self) -> None:
        """Copy the state records."""
        self._write("state", self._read("state"))
        with self._new.reading() as txn:
            count = txn.stat(self._new.databases["state"])["entries"]
        if count != (expected := self._old.tree("state").entries):
            self.fault = f"only {count} of its {expected} state records are readable"

    def copy_indexes(self) -> None:
        """Copy the window indexes, and learn the entry boundaries from them."""
        self._write("index", self._observe_windows(self._read("index")))

    def add_extents(self, start_lsn: int) -> None:
        """Add an extent for each fragment that ends above ``start_lsn``, and the checkpoint."""
        try:
            self._write("log", self._extents(start_lsn, reads_all_headers=False))
        except SharedPage:
            _log.error("corrupt log: two fragments share a page, so all headers are being read")
            with self._new.writing("importing the log") as txn:
                txn.drop(self._new.databases["log"], delete=False)
            self._write("log", self._extents(start_lsn, reads_all_headers=True))

    def _readable_values(self, database: Database) -> Iterator[Value]:
        """Yield the values that can be located, and report progress and corrupt pages."""
        tree, corrupt_page, found = self._old.tree(database), None, None
        for count, found in enumerate(self._old.walk(tree)):
            if isinstance(found, Value):
                yield found
            elif found != corrupt_page:
                corrupt_page = found
                _log.error("corrupt log: page %d of database %s is invalid", found.number, database)
            if (now_ns := self._clock.monotonic_ns()) >= self._reported_ns + _PROGRESS_INTERVAL_NS:
                self._reported_ns = now_ns
                _log.info("Importing database %s: %d of %d values", database, count, tree.entries)
        if database == "log" and isinstance(found, CorruptPage):
            self.fault = f"page {found.number}, which has the end of the log, is corrupt"

    def _read(self, database: Database) -> Iterator[_Item]:
        read = self._old.read
        return (
            (value.key, read(value.offset, value.length))
            for value in self._readable_values(database)
        )

    def _write(self, database: Database, items: Iterator[_Item]) -> None:
        while page := _take_page(items):
            self._new.grow_map_if_needed()
            with self._new.writing("importing the log", _TRANSACTION_BYTES) as txn:
                handle = self._new.databases[database]
                for key, value in page:
                    # Appending fills the pages, but rejects a key that corruption put out of order.
                    if not txn.put(key, value, db=handle, append=True):
                        txn.put(key, value, db=handle, overwrite=False)

    def _observe_windows(self, items: Iterable[_Item]) -> Iterator[_Item]:
        for _, window in groupby(items, key=lambda item: item[0][:WINDOW_KEY_BYTES]):
            header, partitions = None, []
            for key, value in window:
                yield key, value
                if _is_valid_value(key, value, Section.HEADER):
                    header = window_header(value)
                elif _is_valid_value(key, value, Section.PARTITIONS):
                    partitions.append(value)
            if header is not None and (first_lsn := header["first_lsn"]) >= self._sealed_lsn:
                ranges = batch_ranges(partitions, _ALL_SLOTS, _ENTRY_LSN_INTERVAL_BYTES)
                self._entry_lsns.extend([first_lsn, *(first_lsn + at for at, _ in ranges)])
                self._sealed_lsn = header["end_lsn"]

    def _extents(self, start_lsn: int, *, reads_all_headers: bool) -> Iterator[_Item]:
        reader = FragmentReader(
            self._old, self._entry_lsns, self._sealed_lsn, reads_all_headers=reads_all_headers
        )
        end_lsn, self.adopted_bytes = start_lsn, 0
        for fragment in reader.convert(self._readable_values("log")):
            if fragment.end_lsn > start_lsn:
                if fragment.lsn > end_lsn:
                    yield from self._encode_lost(end_lsn, fragment.lsn)
                yield from self._encode(fragment)
                end_lsn = fragment.end_lsn
        if self._sealed_lsn > end_lsn:
            yield from self._encode_lost(end_lsn, self._sealed_lsn)
        checkpoint = Checkpoint(secrets.randbits(64), max(end_lsn, self._sealed_lsn), 1, 0)
        yield CHECKPOINT_KEY, encode_checkpoint(checkpoint)

    def _encode_lost(self, lsn: int, end_lsn: int) -> Iterator[_Item]:
        _log.error("corrupt log: no valid fragment has positions %d to %d", lsn, end_lsn)
        return self._encode(Fragment(lsn, end_lsn, 0, [(SpanKind.LOST, end_lsn - lsn)]))

    def _encode(self, fragment: Fragment) -> Iterator[_Item]:
        """Yield the keys and values of a fragment's extents. Most fragments need only one."""
        lsn, end_lsn, offset, spans = fragment
        if end_lsn - lsn > _SPAN_BYTES_MAX:
            spans = [
                (kind, min(length - at, _SPAN_BYTES_MAX))
                for kind, length in spans
                for at in range(0, length, _SPAN_BYTES_MAX)
            ]
        for first in range(0, len(spans), _SPANS_MAX):
            chosen = spans[first : first + _SPANS_MAX]
            if data_bytes := sum(length for kind, length in chosen if kind in _DATA_SPANS):
                yield lsn_key(lsn), encode_extent(ExtentKind.ADOPTED, offset, lsn, chosen)
            else:
                yield lsn_key(lsn), encode_extent(ExtentKind.MARKER, 0, lsn, chosen)
            self.adopted_bytes += data_bytes
            offset += data_bytes
            lsn += sum(length for _, length in chosen)


def _take_page(items: Iterator[_Item]) -> list[_Item]:
    page, size = [], 0
    for item in items:
        page.append(item)
        # Count the memory of a small item too.
        size += len(item[1]) + 256
        if size >= _TRANSACTION_BYTES:
            break
    return page


def _is_valid_value(key: bytes, value: bytes, section: Section) -> bool:
    if key[WINDOW_KEY_BYTES : WINDOW_KEY_BYTES + 1] != bytes([section]):
        return False
    try:
        check_index_value(key, value)
    except LogDamaged:
        return False
    return True
