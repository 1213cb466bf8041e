"""The write-ahead journal: a fixed-size file that makes a small commit durable with one flush.

All blocks are written when the file is created, so a sync has no metadata to write. Native code
appends the records (``commit_writer``), and rewinds the journal once they are in a log file. Opening
raises ``StartError``; writes raise ``DiskFull`` or ``DiskFailed``.

```
page 0:  magic u32 | version u8=2 | 0 u24 | boot u64 | salt u64 | bytes of the file u64 | CRC32 of these u32
record:  XXH3-64 of what follows u64 | head | log bytes   (page-aligned)
head:    salt u64 | lsn u64 | length u32 | XXH3-64 of these, its lower half u32
```

A record head is written only after everything before its position is synced. Until the next record
arrives, an empty record (the end mark) takes its place. A head beyond the last complete record
therefore indicates corruption rather than a torn write.

The salt is random and secret for each boot, so neither client data nor records of an earlier boot
can be mistaken for a record. Numbers are little-endian.
"""

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct

from sprawl._native import CommitWriter, ExtentWriter, JournalFile, journal_begun, journal_read
from sprawl.errors import LogDamaged
from sprawl.limits import JOURNAL_BYTES, JOURNAL_PENDING_BYTES_MAX, MIB
from sprawl.log.store.filesystem import sync_folder, translating_errors, unusable_path_error
from sprawl.system import portable

JOURNAL_NAME: Final = "journal"
_MAGIC: Final = 0x4A575053
_VERSION: Final = 2
_PAGE_BYTES: Final = 4_096
_FILE_HEADER: Final = struct.Struct("<IB3xQQQ")
_CHECKSUM: Final = struct.Struct("<I")
_RECORD_HEAD_BYTES: Final = 32
_LSN_AND_LENGTH: Final = struct.Struct("<QI")
_LSN_AND_LENGTH_AT: Final = 16


class Record(Struct, frozen=True):
    """Verified log bytes at ``lsn``. Empty ``data`` means that the log was synced up to ``lsn``."""

    lsn: int
    data: bytes

    @property
    def end_lsn(self) -> int:
        """The position after the last byte."""
        return self.lsn + len(self.data)


class Journal:
    """An open write-ahead journal. ``boot_number`` is the boot that wrote its records."""

    def __init__(self, path: Path, *, is_volatile: bool = False) -> None:
        """Open an existing journal. Raise StartError if it is missing, truncated or invalid.

        With ``is_volatile``, writes are never synced.
        """
        self.path: Final = path
        try:
            self._file = JournalFile(path, is_volatile=is_volatile)
            self.boot_number, self._salt, self._file_bytes = _read_file_header(path)
        except OSError as error:
            raise unusable_path_error(path, error.strerror or str(error)) from error

    def records(self) -> Iterator[Record]:
        """Yield the latest boot's records in file order, including those from before a rewind.

        A record with a valid head but an invalid body is yielded empty. The records after it show
        whether it was torn or corrupted.
        """
        content = self.path.read_bytes()
        at = _PAGE_BYTES
        while at < len(content):
            found = journal_read(self._salt, content, at)
            if found is not None:
                yield Record(*found)
            at += _PAGE_BYTES if found is None else _padded_record_bytes(len(found[1]))

    def unverified_body(self, lsn: int, length: int) -> bytes | None:
        """Return the log bytes of a corrupt record whose head has this position and length."""
        content, fields = self.path.read_bytes(), _LSN_AND_LENGTH.pack(lsn, length)
        for at in range(_PAGE_BYTES, len(content) - length - _RECORD_HEAD_BYTES, _PAGE_BYTES):
            if content.startswith(fields, at + _LSN_AND_LENGTH_AT):
                return content[at + _RECORD_HEAD_BYTES : at + _RECORD_HEAD_BYTES + length]
        return None

    def has_partial_record(self, lsn: int) -> bool:
        """Return True if a record at ``lsn`` was at least partly written."""
        content = self.path.read_bytes()
        pages = range(_PAGE_BYTES, len(content), _PAGE_BYTES)
        return any(journal_begun(self._salt, content, at) == lsn for at in pages)

    def begin(self, boot_number: int) -> None:
        """Durably reset the journal for boot ``boot_number``, invalidating all records."""
        salt = _new_salt()
        with translating_errors(f"beginning {self.path}"):
            self._file.write(0, _encode_file_header(boot_number, salt, self._file_bytes))
            # Creation and recovery cache the file in large folios. Linux would scan all blocks of
            # one for each small write and sync.
            portable.evict_from_cache(self.path)
        self.boot_number, self._salt = boot_number, salt

    def commit_writer(self, extents: ExtentWriter) -> CommitWriter:
        """Return the writer of this boot's commits. Call it once, after ``begin``."""
        return CommitWriter(
            self._file, extents, self._salt, self._file_bytes, JOURNAL_PENDING_BYTES_MAX
        )


def make_journal(path: Path, boot_number: int) -> None:
    """Create the journal, overwriting a partial one, and sync the file and its directory."""
    try:
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            # Write zeros instead of preallocating: the first write to a preallocated block changes
            # metadata.
            for at in range(0, JOURNAL_BYTES, MIB):
                os.pwrite(handle, bytes(MIB), at)
            os.pwrite(handle, _encode_file_header(boot_number, _new_salt(), JOURNAL_BYTES), 0)
            portable.fsync(handle)
        finally:
            os.close(handle)
        sync_folder(path.parent)
    except OSError as error:
        raise unusable_path_error(path, error.strerror or str(error)) from error


def records_to_replay(records: Iterator[Record], end_lsn: int, path: Path) -> list[Record]:
    """Return the journal records to replay: those past the store's end, ``end_lsn``.

    A hole before a record indicates corruption, and an empty record is kept only to end such a
    hole. Raises LogDamaged if records overlap each other or the stored log.
    """
    found: list[Record] = []
    # The records from before a rewind follow newer ones in the file.
    for record in sorted(records, key=lambda record: (record.lsn, not record.data)):
        after = found[-1].end_lsn if found else end_lsn
        if record.end_lsn <= (end_lsn if record.data else after):
            continue
        if record.lsn < after:
            raise LogDamaged(f"{path}: a record at {record.lsn} begins before {after}")
        found.append(record)
    return found


def _new_salt() -> int:
    return int.from_bytes(os.urandom(8), "little")


def _read_file_header(path: Path) -> tuple[int, int, int]:
    """Return the journal's boot number, salt and size. Raise StartError if it is invalid."""
    with path.open("rb") as file:
        head = file.read(_FILE_HEADER.size + _CHECKSUM.size)
    size = path.stat().st_size
    if len(head) != _FILE_HEADER.size + _CHECKSUM.size:
        raise unusable_path_error(path, f"it has {size} bytes")
    magic, version, boot_number, salt, own_bytes = _FILE_HEADER.unpack_from(head)
    if magic != _MAGIC:
        raise unusable_path_error(path, "it is not a journal, or its header is corrupt")
    if version != _VERSION:
        raise unusable_path_error(path, f"journal version {version}; this version reads {_VERSION}")
    if _CHECKSUM.unpack_from(head, _FILE_HEADER.size)[0] != zlib.crc32(head[: _FILE_HEADER.size]):
        raise unusable_path_error(path, "its header is corrupt")
    if size != own_bytes:
        raise unusable_path_error(path, f"it has {size} bytes of {own_bytes}")
    return boot_number, salt, own_bytes


def _encode_file_header(boot_number: int, salt: int, size: int) -> bytes:
    head = _FILE_HEADER.pack(_MAGIC, _VERSION, boot_number, salt, size)
    return head + _CHECKSUM.pack(zlib.crc32(head))


def _padded_record_bytes(size: int) -> int:
    """Return the size of a record with ``size`` log bytes, rounded up to whole pages."""
    return -(-(_RECORD_HEAD_BYTES + size) // _PAGE_BYTES) * _PAGE_BYTES
