"""The Raft write-ahead log: entries, term and vote in one append-only file.

Changes are buffered until ``sync``, and survive a crash once it returns. Corruption in the synced
part raises StartError and is never skipped. Compaction replaces the file atomically. After DiskFull
the buffer is intact and ``sync`` can be retried; other I/O errors raise DiskFailed.
"""

import errno
import logging
import os
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, overload

import msgspec
import xxhash
from msgspec import Struct

from sprawl.errors import DiskFailed, DiskFull, StartError
from sprawl.log.store.filesystem import sync_folder
from sprawl.system import portable

_log: Final = logging.getLogger("sprawl.cluster")
JOURNAL_NAME: Final = "journal"
SYNCED_NAME: Final = "synced"
_MAGIC: Final = b"SPRJ"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("<4sB3xQ")
_CHECKSUM: Final = struct.Struct("<Q")
_BATCH_HEADER: Final = struct.Struct("<IQ")
_GENERATION_POSITION_LAYOUT: Final = struct.Struct("<QQ")
_HEADER_BYTES: Final = _HEADER.size + _CHECKSUM.size
_DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

Entry = tuple[bytes, int, int]
"""A Raft log entry as PySyncObj represents it: command, index and term."""


class _Added(Struct, frozen=True, array_like=True, tag=1):
    index: int
    term: int
    command: bytes


class _Truncated(Struct, frozen=True, array_like=True, tag=2):
    index: int


class _Vote(Struct, frozen=True, array_like=True, tag=3):
    term: int
    voted_for: str | None


class _Committed(Struct, frozen=True, array_like=True, tag=4):
    index: int


class _Voters(Struct, frozen=True, array_like=True, tag=5):
    names: tuple[str, ...]


_Record = _Added | _Truncated | _Vote | _Committed | _Voters
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(list[_Record])


class Journal:
    """The durable Raft log, term and vote, behind PySyncObj's journal interface.

    A missing file is created with ``voters`` as the initial configuration. With ``must_exist``, it
    raises StartError instead. With ``is_read_only``, an existing file is loaded and not repaired.
    """

    def __init__(
        self,
        folder: Path,
        voters: Sequence[str] = (),
        *,
        must_exist: bool = False,
        is_read_only: bool = False,
        sync_file: Callable[[int], None] = portable.fdatasync,
    ) -> None:
        self.voters: tuple[str, ...] = tuple(voters)
        self._folder = folder
        self._sync_file = sync_file
        self._entries: list[Entry] = []
        self._term = 0
        self._voted_for: str | None = None
        self._commit_index = 1
        self._pending_records: list[_Record] = []
        self._generation = 0
        self._end_position = 0
        self._handle = -1
        self._synced_handle = -1
        self.is_new = not (folder / JOURNAL_NAME).exists()
        try:
            if self.is_new:
                if must_exist or (folder / SYNCED_NAME).exists():
                    raise _corruption_error(folder / JOURNAL_NAME, "the file is missing")
                self._rewrite()
            else:
                self._open(is_read_only=is_read_only)
        except BaseException:
            self.close()
            raise

    @property
    def file_bytes(self) -> int:
        """The size of the journal file, excluding buffered changes."""
        return self._end_position

    @property
    def is_behind(self) -> bool:
        """Whether there are buffered changes that have not been synced."""
        return bool(self._pending_records)

    def sync(self) -> None:
        """Write and fsync the buffered changes, if any."""
        if not self._pending_records:
            return
        records = [*self._pending_records, _Committed(self._commit_index)]
        body = _encoder.encode(records)
        header = _BATCH_HEADER.pack(
            len(body), _checksum(self._generation, self._end_position, body)
        )
        self._write(self._handle, header + body, self._end_position)
        self._end_position += len(header) + len(body)
        self._pending_records.clear()
        self._write_marker()

    def close(self) -> None:
        """Close the files, discarding buffered changes."""
        for handle in (self._handle, self._synced_handle):
            if handle >= 0:
                os.close(handle)
        self._handle = self._synced_handle = -1

    def restart(self, previous: Entry, last: Entry) -> None:
        """Replace all entries with the last two entries of a snapshot."""
        self.clear()
        self.add(*previous)
        self.add(*last)

    def align(self, newest: tuple[Entry, Entry] | None) -> None:
        """Make the journal start at ``newest``, the last two entries of the snapshot, if any.

        This completes a compaction that a crash interrupted. Raises StartError if there is a gap
        between the snapshot and the journal.
        """
        first = self._entries[0][1] if self._entries else 0
        if newest is None:
            if first > 1:
                reason = f"it starts at entry {first}, but there is no snapshot of earlier entries"
                raise _corruption_error(self._folder / JOURNAL_NAME, reason)
            return
        previous, last = newest
        if first > previous[1]:
            raise _corruption_error(
                self._folder / JOURNAL_NAME,
                f"it starts at entry {first}, but the snapshot is outdated and ends at {last[1]}",
            )
        at = last[1] - first
        if 0 < at < len(self._entries) and self._entries[at][2] == last[2]:
            del self._entries[: at - 1]
        else:
            self.restart(previous, last)

    # --- PySyncObj's journal interface ---

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry."""
        self._entries.append((command, idx, term))
        self._pending_records.append(_Added(idx, term, command))

    def clear(self) -> None:
        """Delete all entries."""
        self._entries.clear()
        self._pending_records.append(_Truncated(0))

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Truncate the log from a list position, which is not a Raft index.

        Raises StartError if that would delete a committed entry, because the leader then has a
        different history.
        """
        if entryFrom < len(self._entries):
            if self._entries[entryFrom][1] <= self._commit_index:
                raise StartError(
                    f"{self._folder} diverged from the cluster at Raft entry "
                    f"{self._entries[entryFrom][1]}: it is an old copy from when the node ran alone; "
                    "start the node with its most recent data directory",
                    code="cannot_join",
                )
            self._pending_records.append(_Truncated(self._entries[entryFrom][1]))
            del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Compact away the entries before a list position. A durable snapshot must cover them."""
        del self._entries[:entryTo]
        try:
            self._rewrite()
        except DiskFull as error:
            # The old file is still valid, only longer than necessary.
            _log.warning("%s; compaction will be retried", error.detail)

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def _destroy(self) -> None:
        self.close()

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Record the commit index. It is stored with the next change that is synced."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return a lower bound for the commit index."""
        newest = self._entries[-1][1] if self._entries else 1
        return max(1, min(self._commit_index, newest))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Record the term and vote. They are synced before any frame is sent."""
        self._term, self._voted_for = term, votedForNodeId
        self._pending_records.append(_Vote(term, votedForNodeId))

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the current Raft term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the node that this node voted for in the current term."""
        return self._voted_for

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing. PySyncObj requires this hook."""

    def _rewrite(self) -> None:
        """Atomically replace the file with one that contains only the current state."""
        generation = self._generation + 1
        records: list[_Record] = [_Voters(self.voters), _Vote(self._term, self._voted_for)]
        records += [_Added(index, term, command) for command, index, term in self._entries]
        records.append(_Committed(self._commit_index))
        header = _HEADER.pack(_MAGIC, _VERSION, generation)
        header += _CHECKSUM.pack(xxhash.xxh3_64_intdigest(header))
        body = _encoder.encode(records)
        data = (
            header + _BATCH_HEADER.pack(len(body), _checksum(generation, len(header), body)) + body
        )
        fresh = self._folder / (JOURNAL_NAME + ".new")
        handle = _open_file(fresh, os.O_CREAT | os.O_TRUNC | os.O_RDWR)
        try:
            self._write(handle, data, 0)
            fresh.replace(self._folder / JOURNAL_NAME)
            sync_folder(self._folder)
        except OSError as error:
            os.close(handle)
            raise _disk_error(error) from error
        except BaseException:
            os.close(handle)
            raise
        if self._handle >= 0:
            os.close(self._handle)
        self._handle, self._generation, self._end_position = handle, generation, len(data)
        self._pending_records.clear()
        self._write_marker()

    def _write(self, handle: int, data: bytes, position: int) -> None:
        view = memoryview(data)
        try:
            while view:
                written = os.pwrite(handle, view, position)
                view, position = view[written:], position + written
            self._sync_file(handle)
        except OSError as error:
            raise _disk_error(error) from error

    def _write_marker(self) -> None:
        """Write the synced length to a marker file. Updates are not fsynced, so it may lag."""
        data = _GENERATION_POSITION_LAYOUT.pack(self._generation, self._end_position)
        data += _CHECKSUM.pack(xxhash.xxh3_64_intdigest(data))
        try:
            if self._synced_handle >= 0:
                os.pwrite(self._synced_handle, data, 0)
                return
            name = self._folder / SYNCED_NAME
            self._synced_handle = os.open(name, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            os.pwrite(self._synced_handle, data, 0)
            # The marker's creation must be durable: a non-empty journal without one is rejected.
            portable.fsync(self._synced_handle)
            sync_folder(self._folder)
        except OSError as error:
            if error.errno not in _DISK_FULL_ERRNOS:
                raise _disk_error(error) from error

    def _open(self, *, is_read_only: bool) -> None:
        name = self._folder / JOURNAL_NAME
        self._handle = _open_file(name, os.O_RDWR)
        data = name.read_bytes()
        header = data[: _HEADER.size]
        if len(data) < _HEADER_BYTES or _CHECKSUM.unpack_from(data, _HEADER.size)[0] != _hash(
            header
        ):
            raise _corruption_error(name, "header checksum mismatch")
        magic, version, self._generation = _HEADER.unpack(header)
        if magic != _MAGIC or version != _VERSION:
            raise _corruption_error(name, f"it has version {version}, this node reads {_VERSION}")
        synced = self._read_synced_bytes(data)
        self._end_position = self._replay(data)
        if self._end_position < synced:
            raise _corruption_error(
                name,
                f"{synced} bytes were synced, but only the first {self._end_position} are intact",
            )
        if is_read_only:
            return
        if self._end_position < len(data):
            os.ftruncate(self._handle, self._end_position)
            self._sync_file(self._handle)
        self._write_marker()

    def _read_synced_bytes(self, data: bytes) -> int:
        """Return how many bytes of the journal the marker file says were synced."""
        name = self._folder / SYNCED_NAME
        try:
            marker = name.read_bytes()
        except FileNotFoundError:
            marker = b""
        if not marker:
            if self._generation > 1 or len(data) > _HEADER_BYTES + _first_batch_bytes(data):
                raise _corruption_error(name, "the file is missing or empty")
            return 0
        if len(
            marker
        ) != _GENERATION_POSITION_LAYOUT.size + _CHECKSUM.size or _CHECKSUM.unpack_from(
            marker, _GENERATION_POSITION_LAYOUT.size
        )[0] != _hash(marker[: _GENERATION_POSITION_LAYOUT.size]):
            raise _corruption_error(name, "checksum mismatch")
        generation, synced = _GENERATION_POSITION_LAYOUT.unpack_from(marker)
        if generation > self._generation:
            raise _corruption_error(self._folder / JOURNAL_NAME, "it is an old copy")
        return int(synced) if generation == self._generation else 0

    def _replay(self, data: bytes) -> int:
        """Load batches up to the first torn or corrupt one, and return the offset after them."""
        position = _HEADER_BYTES
        while position + _BATCH_HEADER.size <= len(data):
            length, checksum = _BATCH_HEADER.unpack_from(data, position)
            start = position + _BATCH_HEADER.size
            body = data[start : start + length]
            if len(body) < length or checksum != _checksum(self._generation, position, body):
                break
            try:
                records = _decoder.decode(body)
            except msgspec.MsgspecError as error:
                name = self._folder / JOURNAL_NAME
                raise _corruption_error(
                    name, f"unsupported record format at byte {position}"
                ) from error
            for record in records:
                self._replay_record(record)
            position = start + length
        return position

    def _replay_record(self, record: _Record) -> None:
        match record:
            case _Added(index, term, command):
                self._entries.append((command, index, term))
            case _Truncated(index):
                first = self._entries[0][1] if self._entries else 0
                del self._entries[max(0, index - first) :]
            case _Vote(term, voted_for):
                self._term, self._voted_for = term, voted_for
            case _Committed(index):
                self._commit_index = index
            case _Voters(names):
                self.voters = names


def _open_file(name: Path, flags: int) -> int:
    try:
        return os.open(name, flags | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _disk_error(error) from error


def _hash(data: bytes) -> int:
    return xxhash.xxh3_64_intdigest(data)


def _checksum(generation: int, position: int, body: bytes) -> int:
    """Return a batch checksum that is valid only in this file generation and position.

    ``generation`` counts the rewrites of the journal, and ``position`` is the batch's byte offset.
    """
    state = xxhash.xxh3_64(_GENERATION_POSITION_LAYOUT.pack(generation, position))
    state.update(body)
    return state.intdigest()


def _first_batch_bytes(data: bytes) -> int:
    if len(data) < _HEADER_BYTES + _BATCH_HEADER.size:
        return 0
    return _BATCH_HEADER.size + int(_BATCH_HEADER.unpack_from(data, _HEADER_BYTES)[0])


def _disk_error(error: OSError) -> DiskFull | DiskFailed:
    reason = error.strerror or str(error)
    if error.errno in _DISK_FULL_ERRNOS:
        return DiskFull(f"no space for the Raft journal: {reason}")
    return DiskFailed(f"I/O error in the Raft journal: {reason}")


def _corruption_error(name: Path, reason: str) -> StartError:
    return StartError(
        f"{name}: {reason}. Restore an intact copy of the whole directory, or remove the node from "
        "its cluster and start it with an empty one",
        code="directory_unreadable",
    )
