"""The journal of the consensus engine: entries, term and vote in one file that only grows.

In: what the engine adds, cuts and votes, kept until ``sync``. Out: the same after a crash at any
point. Invariants: what ``sync`` returned for is on the disk; a vote is as durable as an entry;
damage below what was synced is refused (``StartError``), never skipped; a compaction replaces the
file whole. Raises ``DiskFull`` (everything is kept, ``sync`` may be tried again) and
``DiskFailed``. Source: docs/design/control.md.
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

from sprawl import portable
from sprawl.errors import DiskFailed, DiskFull, StartError
from sprawl.log.place import sync_folder

_log: Final = logging.getLogger("sprawl.cluster")
JOURNAL_NAME: Final = "journal"
SYNCED_NAME: Final = "synced"
_MAGIC: Final = b"SPRJ"
_VERSION: Final = 1
_HEAD: Final = struct.Struct("<4sB3xQ")
_SUM: Final = struct.Struct("<Q")
_BATCH: Final = struct.Struct("<IQ")
_SEED: Final = struct.Struct("<QQ")
_HEAD_BYTES: Final = _HEAD.size + _SUM.size
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

Entry = tuple[bytes, int, int]
"""Command, index and term, in the engine's order."""


class _Added(Struct, frozen=True, array_like=True, tag=1):
    index: int
    term: int
    command: bytes


class _Cut(Struct, frozen=True, array_like=True, tag=2):
    index: int


class _Vote(Struct, frozen=True, array_like=True, tag=3):
    term: int
    voted_for: str | None


class _Committed(Struct, frozen=True, array_like=True, tag=4):
    index: int


class _Voters(Struct, frozen=True, array_like=True, tag=5):
    names: tuple[str, ...]


_Record = _Added | _Cut | _Vote | _Committed | _Voters
_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(list[_Record])


class Journal:
    """The engine's view of the file; one that is absent is made, and begins with ``voters``."""

    def __init__(
        self,
        folder: Path,
        voters: Sequence[str] = (),
        *,
        must_exist: bool = False,
        sync_file: Callable[[int], None] = portable.fdatasync,
    ) -> None:
        self.voters: tuple[str, ...] = tuple(voters)
        self._folder = folder
        self._sync_file = sync_file
        self._entries: list[Entry] = []
        self._term = 0
        self._voted_for: str | None = None
        self._committed = 1
        self._pending: list[_Record] = []
        self._generation = 0
        self._end = 0
        self._handle = -1
        self._synced_handle = -1
        self.is_new = not (folder / JOURNAL_NAME).exists()
        try:
            if self.is_new:
                if must_exist or (folder / SYNCED_NAME).exists():
                    raise _damaged(folder / JOURNAL_NAME, "it is gone")
                self._rewrite()
            else:
                self._open()
        except BaseException:
            self.close()
            raise

    @property
    def file_bytes(self) -> int:
        """Bytes of the file."""
        return self._end

    @property
    def is_behind(self) -> bool:
        """Whether ``sync`` has something to do."""
        return bool(self._pending)

    def sync(self) -> None:
        """Makes all that was added, cut and voted durable; does nothing when there is nothing."""
        if not self._pending:
            return
        records = [*self._pending, _Committed(self._committed)]
        body = _encoder.encode(records)
        head = _BATCH.pack(len(body), _sum(self._generation, self._end, body))
        self._write(self._handle, head + body, self._end)
        self._end += len(head) + len(body)
        self._pending.clear()
        self._note_synced()

    def close(self) -> None:
        """Gives the file back; what was not synced is not written."""
        for handle in (self._handle, self._synced_handle):
            if handle >= 0:
                os.close(handle)
        self._handle = self._synced_handle = -1

    def restart(self, previous: Entry, last: Entry) -> None:
        """Begins anew behind a snapshot whose newest entries these are."""
        self.clear()
        self.add(*previous)
        self.add(*last)

    def align(self, newest: tuple[Entry, Entry] | None) -> None:
        """Begins with the newest entries of the snapshot, as after a compaction. Raises StartError.

        A crash may have come between the snapshot and what follows from it. None: there is none.
        """
        first = self._entries[0][1] if self._entries else 0
        if newest is None:
            if first > 1:
                reason = f"it begins at entry {first}, and there is no snapshot of those before"
                raise _damaged(self._folder / JOURNAL_NAME, reason)
            return
        previous, last = newest
        if first > previous[1]:
            raise _damaged(
                self._folder / JOURNAL_NAME,
                f"it begins at entry {first}, the snapshot ends at {last[1]}: that is an old one",
            )
        at = last[1] - first
        if 0 < at < len(self._entries) and self._entries[at][2] == last[2]:
            del self._entries[: at - 1]
        else:
            self.restart(previous, last)

    # What the engine calls; the names are its own.

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Appends an entry."""
        self._entries.append((command, idx, term))
        self._pending.append(_Added(idx, term, command))

    def clear(self) -> None:
        """Voids all entries."""
        self._entries.clear()
        self._pending.append(_Cut(0))

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Voids the entries from a place in the list on.

        Raises StartError where that was committed: whoever leads has another history.
        """
        if entryFrom < len(self._entries):
            if self._entries[entryFrom][1] <= self._committed:
                raise StartError(
                    f"{self._folder} and the cluster went apart at entry {self._entries[entryFrom][1]}: it is an old copy from "
                    "when the node was alone; start it with the directory that it had last",
                    code="cannot_join",
                )
            self._pending.append(_Cut(self._entries[entryFrom][1]))
            del self._entries[entryFrom:]

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Drops the entries before a place in the list, which a durable snapshot holds."""
        del self._entries[:entryTo]
        try:
            self._rewrite()
        except DiskFull as error:
            # The old file has all of it, and more.
            _log.warning("%s; it is made shorter later", error.detail)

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
        """Notes a lower bound; it becomes durable with whatever is synced next."""
        self._committed = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """At least so much is committed."""
        newest = self._entries[-1][1] if self._entries else 1
        return max(1, min(self._committed, newest))

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Notes term and vote; durable once ``sync`` returns, before anybody is told."""
        self._term, self._voted_for = term, votedForNodeId
        self._pending.append(_Vote(term, votedForNodeId))

    def getCurrentTerm(self) -> int:  # noqa: N802
        """The newest term that this node knows."""
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Who has this node's vote in that term."""
        return self._voted_for

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """The engine's second; nothing waits for it here."""

    def _rewrite(self) -> None:
        """Writes what counts into a new file that takes the old one's place."""
        generation = self._generation + 1
        records: list[_Record] = [_Voters(self.voters), _Vote(self._term, self._voted_for)]
        records += [_Added(index, term, command) for command, index, term in self._entries]
        records.append(_Committed(self._committed))
        head = _HEAD.pack(_MAGIC, _VERSION, generation)
        head += _SUM.pack(xxhash.xxh3_64_intdigest(head))
        body = _encoder.encode(records)
        data = head + _BATCH.pack(len(body), _sum(generation, len(head), body)) + body
        fresh = self._folder / (JOURNAL_NAME + ".new")
        handle = _opened(fresh, os.O_CREAT | os.O_TRUNC | os.O_RDWR)
        try:
            self._write(handle, data, 0)
            fresh.replace(self._folder / JOURNAL_NAME)
            sync_folder(self._folder)
        except OSError as error:
            os.close(handle)
            raise _failed(error) from error
        except BaseException:
            os.close(handle)
            raise
        if self._handle >= 0:
            os.close(self._handle)
        self._handle, self._generation, self._end = handle, generation, len(data)
        self._pending.clear()
        self._note_synced()

    def _write(self, handle: int, data: bytes, position: int) -> None:
        view = memoryview(data)
        try:
            while view:
                written = os.pwrite(handle, view, position)
                view, position = view[written:], position + written
            self._sync_file(handle)
        except OSError as error:
            raise _failed(error) from error

    def _note_synced(self) -> None:
        """Says how much is durable. It is not synced itself, so it is late at worst."""
        data = _SEED.pack(self._generation, self._end)
        data += _SUM.pack(xxhash.xxh3_64_intdigest(data))
        try:
            if self._synced_handle >= 0:
                os.pwrite(self._synced_handle, data, 0)
                return
            name = self._folder / SYNCED_NAME
            self._synced_handle = os.open(name, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            os.pwrite(self._synced_handle, data, 0)
            # That there is one has to last: without it, a longer journal is refused.
            portable.fsync(self._synced_handle)
            sync_folder(self._folder)
        except OSError as error:
            if error.errno not in _FULL:
                raise _failed(error) from error

    def _open(self) -> None:
        name = self._folder / JOURNAL_NAME
        self._handle = _opened(name, os.O_RDWR)
        data = name.read_bytes()
        head = data[: _HEAD.size]
        if len(data) < _HEAD_BYTES or _SUM.unpack_from(data, _HEAD.size)[0] != _hash(head):
            raise _damaged(name, "its head does not hold its sum")
        magic, version, self._generation = _HEAD.unpack(head)
        if magic != _MAGIC or version != _VERSION:
            raise _damaged(name, f"it has version {version}, this node reads {_VERSION}")
        synced = self._synced(data)
        self._end = self._replay(data)
        if self._end < synced:
            raise _damaged(
                name, f"what was synced ends at byte {synced}, what is whole at byte {self._end}"
            )
        if self._end < len(data):
            os.ftruncate(self._handle, self._end)
            self._sync_file(self._handle)
        self._note_synced()

    def _synced(self, data: bytes) -> int:
        """Bytes of this file that are known to have been synced."""
        name = self._folder / SYNCED_NAME
        try:
            said = name.read_bytes()
        except FileNotFoundError:
            said = b""
        if not said:
            if self._generation > 1 or len(data) > _HEAD_BYTES + _first_batch_bytes(data):
                raise _damaged(name, "it is gone or empty")
            return 0
        if len(said) != _SEED.size + _SUM.size or _SUM.unpack_from(said, _SEED.size)[0] != _hash(
            said[: _SEED.size]
        ):
            raise _damaged(name, "it does not hold its sum")
        generation, synced = _SEED.unpack_from(said)
        if generation > self._generation:
            raise _damaged(self._folder / JOURNAL_NAME, "it is an old copy")
        return int(synced) if generation == self._generation else 0

    def _replay(self, data: bytes) -> int:
        """Takes up all whole batches; where they end."""
        position = _HEAD_BYTES
        while position + _BATCH.size <= len(data):
            length, checksum = _BATCH.unpack_from(data, position)
            start = position + _BATCH.size
            body = data[start : start + length]
            if len(body) < length or checksum != _sum(self._generation, position, body):
                break
            try:
                records = _decoder.decode(body)
            except msgspec.MsgspecError as error:
                name = self._folder / JOURNAL_NAME
                raise _damaged(name, f"byte {position} is of another version") from error
            for record in records:
                self._take(record)
            position = start + length
        return position

    def _take(self, record: _Record) -> None:
        match record:
            case _Added(index, term, command):
                self._entries.append((command, index, term))
            case _Cut(index):
                first = self._entries[0][1] if self._entries else 0
                del self._entries[max(0, index - first) :]
            case _Vote(term, voted_for):
                self._term, self._voted_for = term, voted_for
            case _Committed(index):
                self._committed = index
            case _Voters(names):
                self.voters = names


def _opened(name: Path, flags: int) -> int:
    try:
        return os.open(name, flags | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _failed(error) from error


def _hash(data: bytes) -> int:
    return xxhash.xxh3_64_intdigest(data)


def _sum(generation: int, position: int, body: bytes) -> int:
    """A batch holds its sum only in its own file and place."""
    state = xxhash.xxh3_64(_SEED.pack(generation, position))
    state.update(body)
    return state.intdigest()


def _first_batch_bytes(data: bytes) -> int:
    if len(data) < _HEAD_BYTES + _BATCH.size:
        return 0
    return _BATCH.size + int(_BATCH.unpack_from(data, _HEAD_BYTES)[0])


def _failed(error: OSError) -> DiskFull | DiskFailed:
    reason = error.strerror or str(error)
    if error.errno in _FULL:
        return DiskFull(f"the journal of the cluster cannot grow: {reason}")
    return DiskFailed(f"the journal of the cluster failed: {reason}")


def _damaged(name: Path, reason: str) -> StartError:
    return StartError(
        f"{name}: {reason}. Put back a sound copy of the whole directory, or remove the node from "
        "its cluster and start it with an empty one",
        code="directory_unreadable",
    )
