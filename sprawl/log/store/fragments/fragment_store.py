"""``PayloadStore`` on the ``log`` database of LMDB."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice, takewhile
from typing import Final

from sprawl._native import LogScan, cut_log
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_VALUE_BYTES_MAX, LOG_READ_BYTES_MAX, LOG_SCAN_BYTES
from sprawl.log.store.environment import Environment, Transaction, delete_keys
from sprawl.log.store.fragments import rewrites
from sprawl.log.store.fragments.encoding import (
    FRAGMENT_HEADER_BYTES,
    Fragment,
    first_kept_key,
    fragment_end,
    fragment_item,
    key_lsn,
    list_fragments,
    lsn_key,
    read_parts,
    read_range,
    seek_fragment,
)
from sprawl.log.store.index_store import IndexStore, Item
from sprawl.log.store.payloads import (
    Absent,
    Buffer,
    Cleaned,
    Corruption,
    LogBytes,
    Range,
    Rewrite,
    ScanStep,
)

_SCAN_STEP_FRAGMENTS: Final = 64


class FragmentStore:
    """Stores log bytes as LMDB values of up to 64 KiB. ``PayloadStore`` documents the methods."""

    # ruff: noqa: D102

    def __init__(self, environment: Environment, index: IndexStore) -> None:
        self._environment: Final = environment
        self._index: Final = index
        # The end of the last append, or None if there was none or it failed.
        self._end_lsn: int | None = None

    # --- Read ---

    def bounds(self) -> tuple[int, int]:
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["log"]) as cursor:
            if not cursor.first():
                return 0, 0
            first_lsn = key_lsn(cursor.key())
            cursor.last()
            last_lsn = key_lsn(cursor.key())
            # The length in a cleaned marker has no checksum, unlike the end of its window.
            is_marker = len(cursor.value()) == FRAGMENT_HEADER_BYTES
            if is_marker and (sealed_lsn := self._index.sealed_end(txn)) > last_lsn:
                return first_lsn, sealed_lsn
            return first_lsn, fragment_end(cursor.key(), cursor.value())

    def read(self, lsn: int, length: int) -> bytes:
        (found,) = self.read_ranges([(lsn, length)])
        if isinstance(found, bytes):
            return found
        why = found.why if isinstance(found, Corruption) else "they were removed"
        raise LogDamaged(
            f"log positions {found.lsn} to {found.end_lsn}: {why}",
            members={"lsn": found.lsn, "end_lsn": found.end_lsn},
        )

    def read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        total = sum(length for _, length in ranges)
        assert total <= LOG_READ_BYTES_MAX, f"{total} bytes in one read"
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["log"]) as cursor:
            return [read_range(cursor, lsn, lsn + length) for lsn, length in ranges]

    def read_entries(self, entries: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        found = self.read_ranges(entries)
        for at, data in enumerate(found):
            if isinstance(data, Cleaned) and data.lsn > (lsn := entries[at][0]):
                (found[at],) = self.read_entries([(lsn, data.lsn - lsn)])
        return found

    def iter_range(self, lsn: int, end_lsn: int | None = None) -> Iterator[LogBytes | Absent]:
        environment, stop = self._environment, self.bounds()[1] if end_lsn is None else end_lsn
        while lsn < stop:
            with environment.reading() as txn, txn.cursor(environment.databases["log"]) as cursor:
                found = list(read_parts(cursor, lsn, min(stop, lsn + LOG_SCAN_BYTES)))
            for part in found:
                lsn = part.lsn + len(part.data) if isinstance(part, LogBytes) else part.end_lsn
                yield part

    # --- Append ---

    def append(self, lsn: int, parts: Sequence[Buffer]) -> None:
        self.append_fragments(cut_log(lsn, parts))

    def append_hole(self, end_lsn: int) -> None:
        # The last fragment defines the end of the log, so write one byte that starts no entry.
        self._end_lsn = None
        self.append_fragments([fragment_item(end_lsn - 1, b"\0", None)])

    # --- Rewrite ---

    def plan_cleaning(
        self, window: Range, kept: Sequence[Range], replaced: Mapping[int, bytes]
    ) -> tuple[list[LogBytes], list[Rewrite]]:
        return rewrites.plan_cleaning(self, window, kept, replaced)

    def split(self, window: Range) -> list[Range]:
        return rewrites.split(self, window)

    def plan_removal(self, step: Range, dead: Sequence[Range]) -> Rewrite | None:
        planned = rewrites.plan_sparse(self, step, dead, ())
        return planned and planned[0]

    def plan_refill(
        self, step: Range, entries: Sequence[tuple[int, bytes]]
    ) -> tuple[Rewrite, int] | None:
        return rewrites.plan_sparse(self, step, (), entries)

    def rewrite(self, txn: Transaction, rewrite: Rewrite) -> None:
        database, end = self._environment.databases["log"], lsn_key(rewrite.end_lsn)
        with txn.cursor(database) as cursor:
            has_item = cursor.set_range(lsn_key(rewrite.lsn))
            while has_item and bytes(cursor.key()) < end:
                cursor.delete()
                has_item = bool(cursor.key())
        for key, value in rewrite.items:
            txn.put(key, value, db=database)

    def overwrite(self, lsn: int, data: bytes) -> None:
        self._commit(rewrites.plan_overwrite(self, lsn, data))

    def restore_framing(self, lsn: int, end_lsn: int) -> None:
        for rewrite in rewrites.plan_header_repairs(self, lsn, end_lsn):
            self._commit(rewrite)

    def _commit(self, rewrite: Rewrite) -> None:
        with self._environment.writing("rewriting the log", rewrite.size_bytes) as txn:
            self.rewrite(txn, rewrite)

    # --- Drop ---

    def drop(self, txn: Transaction, end_lsn: int, count_max: int) -> int:
        with txn.cursor(self._environment.databases["log"]) as cursor:
            return delete_keys(cursor, first_kept_key(cursor, end_lsn), count_max)

    # --- Scan ---

    def scan(self, lsn: int, end_lsn: int, *, requires_end: bool = True) -> Iterator[ScanStep]:
        scanner, items = LogScan(lsn), self.iter_fragments(lsn, end_lsn)
        scanned_lsn, is_done = lsn, False
        while not is_done:
            step = list(islice(items, _SCAN_STEP_FRAGMENTS))
            events = [event for key, value in step for event in scanner.feed(key, value)]
            if is_done := len(step) < _SCAN_STEP_FRAGMENTS:
                events += scanner.finish()
            scanned_lsn = max([scanned_lsn, *(end for _, _, end, _, _ in events)])
            corrupt = [
                Corruption(start, min(end, end_lsn), why, claim)
                for kind, start, end, why, claim in events
                if kind in ("damaged", "torn") and start < end_lsn
            ]
            if is_done and requires_end and scanned_lsn < end_lsn:
                corrupt.append(Corruption(scanned_lsn, end_lsn, "the log fragment is missing"))
            yield ScanStep(sum(len(value) for _, value in step), corrupt)

    # --- Fragments, which are not part of ``PayloadStore`` ---

    def append_fragments(self, items: Sequence[Item]) -> None:
        """Append contiguous fragments in one transaction, skipping those already stored."""
        end_lsn = self._end_lsn
        for key, value in items:
            lsn = key_lsn(key)
            assert len(value) <= DISK_VALUE_BYTES_MAX, f"value of {len(value)} bytes"
            assert end_lsn in (None, lsn), f"fragment at {lsn}, the log ends at {end_lsn}"
            end_lsn = lsn + len(value) - FRAGMENT_HEADER_BYTES
        environment, self._end_lsn = self._environment, None
        with (
            environment.writing("writing the log", sum(len(value) for _, value in items)) as txn,
            txn.cursor(environment.databases["log"]) as cursor,
        ):
            _, added = cursor.putmulti(items, overwrite=False, append=True)
            for key, value in items if added < len(items) else ():
                if cursor.get(key) != memoryview(bytes(value)):
                    raise LogDamaged(
                        f"log position {key_lsn(key)} is below the end and holds other bytes",
                        members={"lsn": key_lsn(key)},
                    )
        self._end_lsn = end_lsn

    def list_fragments(self, lsn: int, end_lsn: int) -> list[Fragment]:
        """Return the fragments that cover ``[lsn, end_lsn)``. Raises LogDamaged."""
        environment = self._environment
        with environment.reading() as txn, txn.cursor(environment.databases["log"]) as cursor:
            return list_fragments(cursor, lsn, end_lsn)

    def iter_fragments(self, lsn: int, end_lsn: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the unverified keys and values below ``end_lsn``, from the one at or below ``lsn``.

        Uses one transaction per ``LOG_SCAN_BYTES``. None is open while the caller runs.
        """
        return takewhile(lambda item: int.from_bytes(item[0]) < end_lsn, self._iter_from(lsn))

    def _iter_from(self, lsn: int) -> Iterator[tuple[bytes, bytes]]:
        environment, start, is_first = self._environment, lsn_key(lsn), True
        while True:
            found: list[tuple[bytes, bytes]] = []
            size = 0
            with environment.reading() as txn, txn.cursor(environment.databases["log"]) as cursor:
                has_item = seek_fragment(cursor, start) if is_first else cursor.set_range(start)
                while has_item and size < LOG_SCAN_BYTES:
                    found.append((bytes(cursor.key()), bytes(cursor.value())))
                    size += len(found[-1][1]) + 1
                    has_item = cursor.next()
            if not found:
                return
            yield from found
            start, is_first = found[-1][0] + b"\0", False
