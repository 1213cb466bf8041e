"""Parse LMDB's data file with plain reads, and validate it before it is memory-mapped.

If the file is shorter than its meta pages claim, the first access past its end kills the process
with SIGBUS. The layout below is data format 1 of LMDB 0.9 (``mdb.c``: MDB_page, MDB_meta, MDB_db).
Numbers use the writer's byte order, which is assumed to be little-endian.

```
page    number u64 | pad u16 | flags u16 | lower u16 | upper u16 (together u32 pages of a long value)
meta    behind a page's 16 bytes: magic u32 | version u32 | address u64 | map size u64 |
        free list: MDB_db (page size in its first u32) | main: MDB_db | last page u64 | transaction u64
MDB_db  pad u32 | flags u16 | depth u16 | branch, leaf, overflow pages, entries u64 each | root u64
node    length or page low u16, high u16 | flags (page: bits 32 to 47) u16 | key bytes u16 | key | value
```
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

MAGIC: Final = 0xBEEFC0DE
DATA_FORMAT: Final = 1

_PAGE: Final = struct.Struct("<Q2xHHH")
_META: Final = struct.Struct("<IIQQ I2xH32xQ 6xH32xQ QQ")
_DATABASE: Final = struct.Struct("<6xH32xQ")
_OVERFLOW_PAGE_COUNT: Final = struct.Struct("<I")
_NODE: Final = struct.Struct("<HHHH")
_U64: Final = struct.Struct("<Q")
_IS_BRANCH: Final = 0x01
_IS_LEAF: Final = 0x02
_IS_OVERFLOW: Final = 0x04
_IS_META: Final = 0x08
_VALUE_IS_OVERFLOW: Final = 0x01
# LMDB's limit on tree depth.
_DEPTH_MAX: Final = 32
_PAGE_BYTES_MIN, _PAGE_BYTES_MAX = 256, 65_536
# Offset of the magic number in LMDB 1.0, whose page header is 8 bytes longer.
_LMDB_1_MAGIC_OFFSET: Final = 24


class InvalidDataFile(Exception):
    """The data file is not safe to map. The message gives the reason."""


class Tree(NamedTuple):
    """The depth and the root page of a B-tree. An empty one has the depth 0."""

    depth: int
    root: int


class Meta(Struct, frozen=True):
    """The fields of an LMDB meta page. ``main_tree`` lists the named databases."""

    page_bytes: int
    last_page: int
    transaction: int
    free_tree: Tree
    main_tree: Tree


def validate_data_file(path: Path) -> None:
    """Raise InvalidDataFile if ``path`` is not safe to map, or OSError if it is unreadable.

    The file may be shorter than its meta page claims only if the missing pages are on the free
    list. Such pages were allocated and freed in one transaction and never written.
    """
    handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        size, data = os.fstat(handle).st_size, DataFile(handle)
        meta, present = data.meta, data.pages_count
        claimed = meta.last_page + 1
        if present >= claimed:
            return
        free = sum(present <= page < claimed for page in data.free_pages())
        if free != claimed - present:
            raise InvalidDataFile(
                f"{size} bytes, but its meta page claims {claimed * meta.page_bytes}: "
                "the end of the file is missing"
            )
    finally:
        os.close(handle)


def read_meta(handle: int) -> Meta:
    """Return the newer of the file's two meta pages. Raise InvalidDataFile unless both are valid."""
    first = _meta_at(handle, 0)
    second = _meta_at(handle, first.page_bytes)
    return second if second.transaction > first.transaction else first


def _meta_at(handle: int, at: int) -> Meta:
    data = os.pread(handle, 16 + _META.size, at)
    if len(data) < 16 + _META.size:
        raise InvalidDataFile(f"it ends inside a meta page, after {at + len(data)} bytes")
    magic, version, _, _, page_bytes, *trees, last_page, transaction = _META.unpack_from(data, 16)
    if magic != MAGIC:
        later = struct.unpack_from("<II", data, _LMDB_1_MAGIC_OFFSET)
        if later[0] == MAGIC:
            raise InvalidDataFile(f"LMDB data format {later[1]}; this version reads {DATA_FORMAT}")
        raise InvalidDataFile("it is not an LMDB file, or its meta page is corrupt")
    if version != DATA_FORMAT:
        raise InvalidDataFile(f"LMDB data format {version}; this version reads {DATA_FORMAT}")
    flags = _PAGE.unpack_from(data)[1]
    is_size = _PAGE_BYTES_MIN <= page_bytes <= _PAGE_BYTES_MAX and not page_bytes & page_bytes - 1
    if not flags & _IS_META or not is_size:
        raise InvalidDataFile("its meta page is corrupt")
    return Meta(page_bytes, last_page, transaction, Tree(*trees[:2]), Tree(*trees[2:]))


class DataFile:
    """Reads the pages of an open data file, which must not change meanwhile.

    Every method raises InvalidDataFile if a page is missing or corrupt.
    """

    def __init__(self, handle: int) -> None:
        self.meta: Final = read_meta(handle)
        self.pages_count: Final = os.fstat(handle).st_size // self.meta.page_bytes
        """The number of whole pages in the file."""
        self._handle: Final = handle

    def free_pages(self) -> Iterator[int]:
        """Yield the page numbers on the free list."""
        for _, value in self._items(self.meta.free_tree):
            (count,) = _U64.unpack_from(value)
            if 8 * (count + 1) > len(value):
                raise InvalidDataFile("its free list is corrupt")
            yield from (n for (n,) in _U64.iter_unpack(value[8 : 8 * (count + 1)]))

    def database(self, name: bytes) -> Tree:
        """Return the tree of a named database."""
        for key, value in self._items(self.meta.main_tree):
            if key == name:
                return Tree(*_DATABASE.unpack_from(value))
        raise InvalidDataFile(f"it has no database {name.decode()}")

    def pages(self, tree: Tree, start: bytes = b"") -> Iterator[tuple[int, bytes]]:
        """Yield the branch and leaf pages that can have keys from ``start`` on, parents first.

        Each comes with a lower bound for those keys. ``start`` needs a tree in byte order.
        """

        def walk(number: int, depth: int, bound: bytes) -> Iterator[tuple[int, bytes]]:
            yield number, max(bound, start)
            nodes = list(_nodes(self._read(number, _IS_BRANCH))) if depth > 1 else []
            # The first node of a branch has no key.
            bounds = [bound, *(key for _, _, key, _ in nodes[1:])]
            for at, (low, high, _, _) in enumerate(nodes):
                if at + 1 == len(nodes) or bounds[at + 1] > start:
                    yield from walk(low | high << 32, depth - 1, bounds[at])

        if tree.depth > _DEPTH_MAX:
            raise InvalidDataFile(f"a tree has the depth {tree.depth}")
        return walk(tree.root, tree.depth, b"") if tree.depth else iter(())

    def unused_ranges(self, number: int) -> Iterator[tuple[int, int]]:
        """Yield the unused byte ranges of a branch or leaf page, and of its overflow pages."""
        page, size = self._read(number, _IS_BRANCH | _IS_LEAF), self.meta.page_bytes
        _, page_flags, lower, upper = _PAGE.unpack_from(page)
        if not _PAGE.size <= lower <= upper <= size:
            raise InvalidDataFile(f"page {number} is corrupt")
        yield number * size + lower, number * size + upper
        for length, flags, _, start in _nodes(page) if page_flags & _IS_LEAF else ():
            if flags & _VALUE_IS_OVERFLOW:
                first, pages = self._overflow_pages(page, start)
                yield first * size + _PAGE.size + length, (first + pages) * size

    def _items(self, tree: Tree) -> Iterator[tuple[bytes, bytes]]:
        for number, _ in self.pages(tree):
            page = self._read(number, _IS_BRANCH | _IS_LEAF)
            if not _PAGE.unpack_from(page)[1] & _IS_LEAF:
                continue
            for length, flags, key, start in _nodes(page):
                if flags & _VALUE_IS_OVERFLOW:
                    first, pages = self._overflow_pages(page, start)
                    yield key, self._read(first, _IS_OVERFLOW, pages)[_PAGE.size :][:length]
                else:
                    yield key, page[start : start + length]

    def _overflow_pages(self, leaf: bytes, start: int) -> tuple[int, int]:
        """Return the first page and the page count of the large value that a node refers to."""
        (first,) = _U64.unpack_from(leaf, start)
        return first, _OVERFLOW_PAGE_COUNT.unpack_from(self._read(first, _IS_OVERFLOW), 12)[0]

    def _read(self, number: int, flag: int, pages: int = 1) -> bytes:
        if number + pages > self.pages_count:
            raise InvalidDataFile(f"it refers to page {number}, which is missing")
        data = os.pread(self._handle, pages * self.meta.page_bytes, number * self.meta.page_bytes)
        found_number, flags, _, _ = _PAGE.unpack_from(data)
        if found_number != number or not flags & flag:
            raise InvalidDataFile(f"page {number} is corrupt")
        return data


def _nodes(page: bytes) -> Iterator[tuple[int, int, bytes, int]]:
    """Yield the length or low page bits, the flags, the key and the value's start of each node."""
    number, _, lower, _ = _PAGE.unpack_from(page)
    for pointer in range(_PAGE.size, min(lower, len(page)), 2):
        at = int.from_bytes(page[pointer : pointer + 2], "little")
        if at + _NODE.size > len(page):
            raise InvalidDataFile(f"page {number} is corrupt")
        low, high, flags, key_bytes = _NODE.unpack_from(page, at)
        start = at + _NODE.size + key_bytes
        yield low | high << 16, flags, page[at + _NODE.size : start], start
