"""Sorted tables of small rows, packed into state records of one LMDB page each.

LMDB adds 14 bytes to each record, and leaves pages half empty when keys ascend in the middle of its
tree. Packing avoids both. A row is a key followed by a value, and no key is a prefix of another.

A block is a MessagePack list of rows. Its state key is the table's prefix, followed by a lower bound
of its rows. Blocks are split and joined only when the changes are collected.
"""

import mmap
from bisect import bisect_left
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from msgspec import msgpack

from sprawl.log.store.state_store import StateChanges, StateView

# The page header, the checksum and the list header.
_BLOCK_OVERHEAD_BYTES: Final = 24
_BLOCK_BYTES: Final = mmap.PAGESIZE - _BLOCK_OVERHEAD_BYTES
_ROW_OVERHEAD_BYTES: Final = 3
_NODE_BYTES: Final = 16
_AFTER_ALL_KEYS: Final = b"\xff" * 32


class PackedTables:
    """Reads tables in one transaction, and buffers changes. A table is named by its key prefix."""

    def __init__(self, view: StateView) -> None:
        self._view: Final = view
        self._blocks: Final[dict[bytes, list[bytes]]] = {}
        self._stored_bytes: Final[dict[bytes, int]] = {}
        # The table of each changed block.
        self._changed: Final[dict[bytes, bytes]] = {}
        self._shrunk: Final[set[bytes]] = set()
        # Consecutive operations mostly use the same block, and each LMDB call releases the GIL.
        self._last_used: Final[dict[bytes, bytes]] = {}
        self._next_names: Final[dict[bytes, bytes]] = {}

    def get(self, table: bytes, key: bytes) -> bytes | None:
        """Return the value of a row, or None."""
        _, rows, at = self._seek(table, key)
        return rows[at][len(key) :] if at < len(rows) and rows[at].startswith(key) else None

    def rows(self, table: bytes, start: bytes = b"") -> Iterator[bytes]:
        """Yield the rows from the key ``start`` on."""
        name, rows, at = self._seek(table, start)
        yield from rows[at:]
        while name := self._next_name(table, name):
            yield from self._load(name)[:]

    def rows_with_prefix(self, table: bytes, prefix: bytes) -> Iterator[bytes]:
        """Yield the rows that start with ``prefix``."""
        return takewhile(lambda row: row.startswith(prefix), self.rows(table, prefix))

    def rows_before(self, table: bytes, end: bytes = _AFTER_ALL_KEYS) -> Iterator[bytes]:
        """Yield the rows below the key ``end``, in descending order."""
        name, rows, at = self._seek(table, end)
        for index in reversed(range(at)):
            yield rows[index]
        while name != table:
            name = self._view.key_lt(name, table) or table
            yield from reversed(self._load(name))

    def put(self, table: bytes, key: bytes, value: bytes = b"") -> None:
        """Insert or replace a row."""
        name, rows, at = self._seek(table, key)
        if at < len(rows) and rows[at].startswith(key):
            rows[at] = key + value
        else:
            rows.insert(at, key + value)
        self._changed[name] = table

    def delete(self, table: bytes, key: bytes) -> None:
        """Delete a row if it exists."""
        name, rows, at = self._seek(table, key)
        if at < len(rows) and rows[at].startswith(key):
            del rows[at]
            self._changed[name] = table
            self._shrunk.add(name)

    def collect_changes(self) -> tuple[StateChanges, int]:
        """Return the buffered changes, and by how many bytes they grow LMDB. Call this last."""
        for name in sorted(self._shrunk, reverse=True):
            self._join_with_previous(name)
        states: dict[bytes, bytes] = {}
        deletes: list[bytes] = []
        for name, table in self._changed.items():
            if self._blocks[name]:
                states.update(self._encode(table, name))
            else:
                deletes.append(name)
        before_bytes = sum(self._stored_bytes.get(name, 0) for name in self._changed)
        after_bytes = sum(_disk_bytes(name, len(value)) for name, value in states.items())
        return (states, deletes), after_bytes - before_bytes

    def _seek(self, table: bytes, key: bytes) -> tuple[bytes, list[bytes], int]:
        name, target = self._last_used.get(table), table + key
        if name is None or target < name or b"" < self._next_name(table, name) <= target:
            name = self._view.key_le(target, table) or table
            self._load(name)
            self._last_used[table] = name
        rows = self._blocks[name]
        return name, rows, bisect_left(rows, key)

    def _next_name(self, table: bytes, name: bytes) -> bytes:
        """Return the state key of the next stored block, or b"" after the last one."""
        if (following := self._next_names.get(name)) is None:
            following = self._next_names[name] = self._view.key_ge(name + b"\0", table) or b""
        return following

    def _load(self, name: bytes) -> list[bytes]:
        if (rows := self._blocks.get(name)) is None:
            rows = self._blocks[name] = []
            if (value := self._view.get(name)) is not None:
                rows += msgpack.decode(value)
                self._stored_bytes[name] = _disk_bytes(name, len(value))
        return rows

    def _join_with_previous(self, name: bytes) -> None:
        table, rows = self._changed[name], self._blocks[name]
        if rows and (previous := self._view.key_lt(name, table)):
            earlier = self._load(previous)
            if _packed_bytes(earlier) + _packed_bytes(rows) <= _BLOCK_BYTES:
                earlier += rows
                rows.clear()
                self._changed[previous] = table

    def _encode(self, table: bytes, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the state records of a block, which is split if it is too large."""
        rows, first, size = self._blocks[name], 0, 0
        if (total := _packed_bytes(rows)) > _BLOCK_BYTES:
            # The last block grows by appends, so it is split into full blocks.
            is_last = not self._next_name(table, name)
            target = _BLOCK_BYTES if is_last else total // (total // _BLOCK_BYTES + 1)
            for at, row in enumerate(rows):
                row_bytes = len(row) + _ROW_OVERHEAD_BYTES
                if size and (size > target or size + row_bytes > _BLOCK_BYTES):
                    yield name, msgpack.encode(rows[first:at])
                    name, first, size = table + _separator(rows[at - 1], row), at, 0
                size += row_bytes
        yield name, msgpack.encode(rows[first:])


def _packed_bytes(rows: list[bytes]) -> int:
    return sum(map(len, rows)) + _ROW_OVERHEAD_BYTES * len(rows)


def _separator(previous: bytes, row: bytes) -> bytes:
    """Return the shortest prefix of ``row`` that sorts after ``previous``."""
    return next(row[: at + 1] for at, byte in enumerate(row) if byte != previous[at])


def _disk_bytes(name: bytes, value_bytes: int) -> int:
    """Estimate the space of a state record, assuming that leaf pages are half full."""
    node_bytes = _NODE_BYTES + len(name)
    if 2 * (node_bytes + value_bytes) < mmap.PAGESIZE:
        return 2 * (node_bytes + value_bytes)
    pages = -(-(value_bytes + _BLOCK_OVERHEAD_BYTES) // mmap.PAGESIZE)
    return 3 * node_bytes + pages * mmap.PAGESIZE
