"""Independent, read-only parser for a stopped node's ``log`` folder.

Reports the offsets per (topic id, partition) and the live bytes of each file. Only complete entries
with a valid checksum count (docs/design/formats.md). For LMDB format 0.9, live bytes are the used
parts of the pages reachable from the newest meta page.
"""

import struct
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import lmdb
import xxhash

from tests.models import envelope
from tests.support.storage.payloads import live_extents, parse_stored_runs

Ranges = list[tuple[int, int]]
"""Offsets ``[first, end)``, ascending."""

_PAGE_BYTES: Final = 4_096
_RECORD: Final = struct.Struct("<QQQII")
_CLIENTS_BATCH: Final = 1
_FLOOR: Final = b"floor:"
_COUNTER: Final = struct.Struct("<8xQ")

_META: Final = struct.Struct("<II8x8x40xQ40xQ8xQ")
_META_MAGIC: Final = 0xBEEFC0DE
_PAGE: Final = struct.Struct("<8x2xHHH")
_NODE: Final = struct.Struct("<HHHH")
_PAGE_HEAD_BYTES: Final = 16
_FLAGS_AT: Final = 10
_PAGES_COUNT_AT: Final = 12
_NO_PAGE: Final = (1 << 64) - 1
_BRANCH: Final = 1
_ON_OTHER_PAGES: Final = 1
_DATABASE: Final = 2
_ROOT_AT: Final = 40
# Magic, version, start, salt, length and checksum.
_JOURNAL_HEAD_BYTES: Final = 36


def held_offsets(log: Path) -> dict[tuple[int, int], Ranges]:
    """Return the offsets of complete entries by partition, except those of dropped slots."""
    held: dict[tuple[int, int], Ranges] = defaultdict(list)
    rest, end_lsn, floors = b"", -1, _floors(log)
    for lsn, first, data in _log_runs(log):
        # After a gap, a run may start in the middle of an entry.
        entries = rest + data if lsn == end_lsn else data[first:]
        end_lsn = lsn + len(data)
        rest = _take(entries, end_lsn - len(entries), floors, held)
    return held


def _floors(log: Path) -> dict[int, int]:
    """Return the position below which each dropped slot's entries are dead."""
    with (
        lmdb.open(str(log), readonly=True, lock=False, create=False, max_dbs=1) as store,
        store.begin(db=store.open_db(b"state", create=False)) as txn,
    ):
        return {
            int.from_bytes(key.removeprefix(_FLOOR), "big"): _COUNTER.unpack_from(value)[0]
            for key, value in txn.cursor()
            if key.startswith(_FLOOR)
        }


def _take(
    data: bytes, lsn: int, floors: dict[int, int], held: dict[tuple[int, int], Ranges]
) -> bytes:
    """Record the complete entries and return the remaining bytes."""
    at = 0
    while len(data) >= at + envelope.LENGTH:
        length = int.from_bytes(data[at : at + 4], "little")
        if len(data) < at + length:
            break
        head, batch = envelope.check(data[at : at + length])
        is_live = lsn + at >= floors.get(head.slot, 0)
        at += length
        if is_live and head.kind == _CLIENTS_BATCH:
            first = int.from_bytes(batch[:8], "big")
            ranges, end = held[head.topic_id, head.partition], first + head.records_count
            if ranges and ranges[-1][1] == first:
                first, _ = ranges.pop()
            ranges.append((first, end))
    return data[at:]


def _log_runs(log: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yield (position, first entry offset, bytes) from the store and then the journal."""
    end_lsn = 0
    for lsn, first, data in parse_stored_runs(log):
        end_lsn = lsn + len(data)
        yield lsn, first, data
    for lsn, data in _journal((log / "journal").read_bytes()):
        if lsn >= end_lsn:
            yield lsn, 0, data


def _journal(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (position, bytes) for the latest run's journal records, up to the first invalid one."""
    salt, at = content[16:24], _PAGE_BYTES
    while at + _RECORD.size <= len(content) and content[at + 8 : at + 16] == salt:
        digest, _, lsn, length, _ = _RECORD.unpack_from(content, at)
        end = at + _RECORD.size + length
        if not length or xxhash.xxh3_64_intdigest(content[at + 8 : end]) != digest:
            return
        yield lsn, content[at + _RECORD.size : end]
        at = -(-end // _PAGE_BYTES) * _PAGE_BYTES


def live_ranges(file: Path) -> Ranges:
    """Return the live ``[first, end)`` byte ranges of a file after a clean shutdown.

    The journal is redundant at that point. A log file is live in the data of its
    extents. Files outside the log are entirely live.
    """
    if file.name == "journal":
        return [(0, _JOURNAL_HEAD_BYTES)]
    if file.name == "data.mdb":
        return sorted(_live_pages(file.read_bytes()))
    if file.name in {"active", "reserve"}:
        return []
    if file.parent.name == "files":
        extents = [one for one in live_extents(file.parents[1]) if one.file == int(file.name) > 0]
        return sorted((one.data_range.start, one.data_range.stop) for one in extents)
    return [(0, file.stat().st_size)]


def _live_pages(content: bytes) -> Iterator[tuple[int, int]]:
    metas = [_META.unpack_from(content, page * _PAGE_BYTES + _PAGE_HEAD_BYTES) for page in (0, 1)]
    newest = max((0, 1), key=lambda page: metas[page][-1])
    magic, _, free_root, main_root, _ = metas[newest]
    assert magic == _META_MAGIC
    at = newest * _PAGE_BYTES + _PAGE_HEAD_BYTES
    yield at, at + _META.size
    roots = [free_root, main_root]
    while roots:
        if (page := roots.pop()) != _NO_PAGE:
            yield from _live_page(content, page * _PAGE_BYTES, roots)


def _live_page(content: bytes, at: int, more: list[int]) -> Iterator[tuple[int, int]]:
    """Return the used bytes of a tree page and its overflow values. Add child pages to ``more``."""
    flags, head_end, _ = _PAGE.unpack_from(content, at)
    yield at + _FLAGS_AT, at + head_end
    for place in range(at + _PAGE_HEAD_BYTES, at + head_end, 2):
        node = at + int.from_bytes(content[place : place + 2], "little")
        low, high, kind, key_bytes = _NODE.unpack_from(content, node)
        value = node + _NODE.size + key_bytes
        if flags & _BRANCH:
            yield node, value
            more.append(low | high << 16 | kind << 32)
            continue
        size = low | high << 16
        if kind & _ON_OTHER_PAGES:
            yield node, value + 8
            first = int.from_bytes(content[value : value + 8], "little") * _PAGE_BYTES
            # The page number and flags of such a page are never read.
            yield first + _PAGES_COUNT_AT, first + _PAGE_HEAD_BYTES + size
        else:
            yield node, value + size
            if kind & _DATABASE:
                more.append(
                    int.from_bytes(content[value + _ROOT_AT : value + _ROOT_AT + 8], "little")
                )
