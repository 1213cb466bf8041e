"""Build and corrupt the stored bytes of a log, by position.

Outside tests/unit/log/store, only this module knows how the payload store lays out those bytes.
"""

import struct
from collections.abc import Iterator
from pathlib import Path

import lmdb

from sprawl.log.store.fragments import fragment_store, rewrites
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Rewrite
from tests.models import disk

PAYLOAD_STORE = fragment_store.FragmentStore
"""The class that implements ``PayloadStore``, for tests that patch its methods."""

_HEADER = struct.Struct("<IIQ")
_PLAIN, _SPARSE = 1, 3
_LENGTH_AT, _RUN_TABLE_AT = 5, 24


def append_unchecked(store: LogStore, lsn: int, data: bytes) -> None:
    """Append bytes that need not be valid entries."""
    store.payloads.append_fragments([disk.fragment(lsn, data)])


def stored_bytes(store: LogStore) -> int:
    """Return the space that the log's bytes take, including the store's own headers."""
    return sum(len(value) for _, value in store.payloads.iter_fragments(0, 1 << 63))


def flip_byte(store: LogStore, lsn: int) -> None:
    """Flip one bit of the log byte at ``lsn``."""
    store.payloads.overwrite(lsn, _flipped(store.payloads.read(lsn, 1), 0))


def corrupt_framing(store: LogStore, lsn: int) -> None:
    """Corrupt the store's own header for the bytes around ``lsn``, and leave the bytes intact."""
    key, value = next(store.payloads.iter_fragments(lsn, lsn + 1))
    at = _RUN_TABLE_AT if value[0] == _SPARSE else _LENGTH_AT
    store.put_raw("log", [(key, _flipped(value, at))])


def lose_bytes(store: LogStore, lsn: int) -> None:
    """Delete the stored unit that holds ``lsn``. It is never larger than one append."""
    key, _ = next(store.payloads.iter_fragments(lsn, lsn + 1))
    store.rewrite(Rewrite(int.from_bytes(key), int.from_bytes(key) + 1, []))


def use_small_rewrites(set_attribute, step_bytes: int = 30_000) -> None:
    """Make every rewrite of a window take many transactions. Pass ``setattr`` or a substitute."""
    set_attribute(rewrites, "CLEANED_FRAGMENTS_COUNT", 1)
    set_attribute(rewrites, "SPARSE_STEP_BYTES", step_bytes)


def use_small_scan_steps(set_attribute) -> None:
    """Make a scan read as little as possible in each step, and nothing ahead of it."""
    set_attribute(fragment_store, "LOG_SCAN_BYTES", 1)
    set_attribute(fragment_store, "_SCAN_STEP_FRAGMENTS", 1)


def flip_text(directory: Path, text: bytes) -> None:
    """Flip one bit of ``text`` in the log of a node, which may be running or stopped."""
    with lmdb.open(str(directory / "log"), max_dbs=3, map_size=64 << 30, create=False) as store:
        log = store.open_db(b"log", create=False)
        with store.begin(write=True) as txn:
            ((key, value),) = [(k, v) for k, v in txn.cursor(log) if text in v]
            txn.put(key, _flipped(value, value.index(text)), db=log)


def corrupt_all_framing(directory: Path) -> None:
    """Corrupt every header of the payload store in the log of a stopped node."""
    path = str(directory / "log")
    with lmdb.open(path, max_dbs=3, map_size=64 << 30, create=False, lock=False) as store:
        log = store.open_db(b"log", create=False)
        with store.begin(write=True) as txn:
            fragments = list(txn.cursor(log))
            for key, value in fragments:
                txn.put(key, bytes([value[0] ^ 0x40]) + value[1:], db=log)
    assert fragments


def parse_stored_runs(log: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yield (position, offset of the first entry, bytes) without using the product's code.

    A range that was removed yields its end position and no bytes.
    """
    with (
        lmdb.open(str(log), readonly=True, lock=False, create=False, max_dbs=1) as store,
        store.begin(db=store.open_db(b"log", create=False)) as txn,
    ):
        for _, value in txn.cursor():
            kind, length, lsn = _HEADER.unpack_from(value)
            if kind & 0xFF == _PLAIN:
                # The offset points past the end if no entry starts in this fragment.
                yield lsn, kind >> 8, value[_HEADER.size : _HEADER.size + length]
                continue
            if kind & 0xFF == _SPARSE:
                yield from ((begin, 0, run) for begin, run in disk.thin_runs(value))
            yield lsn + length, 0, b""


def _flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
