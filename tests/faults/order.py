"""Verify from ``strace -f -y -ttt`` output that no message left the node before it was synced.

A message is durable once a successful sync of its file started after its write completed. If the
file was created or renamed, a later sync of its directory must have returned too. If the file also
has a synchronous descriptor (the model node's commit marker), so must the next write to that. A
message written after its response left early. One whose write is missing from the trace is counted
separately and never assumed durable.

An asynchronous write completes once ``io_getevents`` has returned all writes of its AIO context in
full, because the trace does not show which event belongs to which request.

A message also moves: from the journal to a log file, and from there to a rewritten file. Its old
copy may be overwritten, unlinked or recycled only after the new one is durable.

Recovery takes an extent's header as proof that the previous extent is durable, so a header may be
written only after the previous one is synced.

strace orders lines across threads, so line numbers serve as timestamps.
"""

import contextlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

_LINE: Final = re.compile(r"^(\d+)\s+[\d.]+ (.*)$", re.DOTALL)
_CALL: Final = re.compile(r"^(\w+)\((?:(\d+)<([^>]*)>)?")
_RESUMED: Final = re.compile(r"^<\.\.\. (\w+) resumed>")
_RESULT: Final = re.compile(r"\)\s+= (\d+)[^)]*$")
_OFFSET: Final = re.compile(r", (\d+)(?:\)\s+= [^\"]*| <unfinished \.\.\.>\s*)$")
_AIO_CONTEXT: Final = re.compile(r"^io_\w+\((\w+)")
_AIO_WRITE: Final = re.compile(
    r'IOCB_CMD_PWRITE, aio_fildes=(\d+)<([^>]*)>, aio_buf=("(?:[^"\\]++|\\.)*+")'
    r", aio_nbytes=(\d+), aio_offset=(\d+)"
)
_AIO_RESULT: Final = re.compile(r"\bres=(-?\d+)")
_QUOTED: Final = re.compile(r'"([^"]*)"')
_EXTENT_HEADER: Final = re.compile(r'^[^"]*"SPLX')
# Starts with a letter, because a digit would merge with a preceding octal escape.
_MARK: Final = re.compile(r"(m\d+-\d+-\d+) [0-9a-f]{8}")
_ANSWERED: Final = re.compile(r'\\"id\\":\\"([a-z2-7]{13}-\d+-\d+)\\"')
_POSITIONED_WRITES: Final = frozenset({"pwrite64", "pwritev"})
_WRITES: Final = _POSITIONED_WRITES | {"pwritev2", "write", "writev"}
_SYNCS: Final = frozenset({"fdatasync", "fsync"})
_SENDS: Final = frozenset({"write", "writev", "sendto", "sendmsg"})
_RENAMES: Final = frozenset({"rename", "renameat", "renameat2"})
_UNLINKS: Final = frozenset({"unlink", "unlinkat"})
_DSYNC: Final = 0o10000
# Startup deletes the files with this suffix, so nothing in them is durable.
_SPARE_SUFFIX: Final = ".spare"
# The arguments and the result that follow a buffer fit in this many characters.
_TAIL_CHARS: Final = 1_000


@dataclass(slots=True)
class Order:
    """Trace results.

    ``early`` lists messages that were sent before they were durable, and ``exposed`` those whose
    only durable copy was destroyed during a move. ``new_files`` were created or renamed, and then
    received messages. ``async_count`` counts the messages in completed asynchronous writes.
    ``early_headers`` are the files and offsets of extents whose header was written too early, and
    ``written_ahead_count`` counts the extents whose data was submitted before their header.
    """

    checked_count: int = 0
    syncs_count: int = 0
    async_count: int = 0
    written_ahead_count: int = 0
    early_headers: list[tuple[str, int]] = field(default_factory=list)
    unseen: set[str] = field(default_factory=set)
    early: list[str] = field(default_factory=list)
    exposed: list[str] = field(default_factory=list)
    new_files: set[str] = field(default_factory=set)


@dataclass(slots=True)
class _File:
    """The messages in one file. They advance from ``written`` through ``synced`` to ``stored``."""

    has_mark: bool
    is_new: bool = False
    is_name_durable: bool = True
    written: set[str] = field(default_factory=set)
    synced: set[str] = field(default_factory=set)
    stored: set[str] = field(default_factory=set)
    by_offset: dict[int, set[str]] = field(default_factory=dict)


class _Call(NamedTuple):
    """A system call at its start. ``covered`` holds the messages or file names that it syncs."""

    name: str
    handle: int
    path: str
    text: str
    covered: frozenset[str] = frozenset()


@dataclass(slots=True)
class _AioContext:
    """The submitted writes of an AIO context with their sizes, and the results so far."""

    writes: list[tuple[_Call, int]] = field(default_factory=list)
    results: list[int] = field(default_factory=list)


def dsync_files(pid: int) -> dict[int, str]:
    """Descriptors of a process that are open for synchronous writes, and their files."""
    found = {}
    for info in Path(f"/proc/{pid}/fdinfo").iterdir():
        # A running node closes descriptors at any time.
        with contextlib.suppress(FileNotFoundError):
            flags = re.search(r"^flags:\s+(\d+)", info.read_text(), re.MULTILINE)
            if flags is not None and int(flags[1], 8) & _DSYNC:
                found[int(info.name)] = str(Path(f"/proc/{pid}/fd/{info.name}").readlink())
    return found


def check_order(
    lines: Iterable[str], messages: Mapping[str, str], dsync: Mapping[int, str]
) -> Order:
    """Check a trace. ``messages`` maps response ids to markers in the stored bytes."""
    trace = _Trace(messages, dsync)
    unfinished: dict[str, _Call] = {}
    for line in lines:
        found = _LINE.match(line)
        if found is None:
            continue
        thread, text = found.groups()
        if _RESUMED.match(text):
            if (call := unfinished.pop(thread, None)) is not None:
                trace.end(call, text)
            continue
        head = _CALL.match(text)
        if head is None:
            continue
        call = _Call(head[1], int(head[2] or -1), head[3] or "", text)
        if call.name in _SENDS and call.path.startswith(("socket:", "TCP")):
            trace.check_response(text)
        elif text.rstrip().endswith("<unfinished ...>"):
            unfinished[thread] = trace.begin(call)
        else:
            trace.end(trace.begin(call), text)
    return trace.order


class _Trace:
    """The state of the node's files at the current trace line."""

    def __init__(self, messages: Mapping[str, str], dsync: Mapping[int, str]) -> None:
        self.order: Final = Order()
        self._unanswered: Final = dict(messages)
        self._dsync: Final = dsync
        self._files: Final[dict[str, _File]] = {}
        self._aio_contexts: Final[dict[str, _AioContext]] = {}
        # Messages that have no copy left. Retention may delete one, but then never writes it again.
        self._destroyed: Final[set[str]] = set()
        self._unsynced_header: tuple[str, int] | None = None

    def check_response(self, text: str) -> None:
        """Check that the messages in a response are durable, counting each once."""
        for message in _ANSWERED.findall(text):
            mark = self._unanswered.pop(message, None)
            if mark is None:
                continue
            self.order.checked_count += 1
            if self._is_durable(mark):
                continue
            if self._is_written(mark):
                self.order.early.append(mark)
            else:
                self.order.unseen.add(mark)

    def begin(self, call: _Call) -> _Call:
        """Apply what a call may destroy at once, and note what it will make durable."""
        if call.name == "io_submit":
            for write, _ in _submitted_writes(call):
                self.begin(write)
            return call
        if call.name in _RENAMES | _UNLINKS:
            paths = _QUOTED.findall(call.text)
            is_released = call.name in _UNLINKS or paths[-1].endswith(_SPARE_SUFFIX)
            if is_released and (old := self._files.pop(paths[0], None)) is not None:
                self._destroy(old, set(old.stored))
            elif paths[0].endswith(_SPARE_SUFFIX) and (new := self._files.get(paths[0])):
                # Once a rewritten file has its name, LMDB may stop referring to the old copies.
                self.order.exposed += sorted(new.written)
            return call
        if _EXTENT_HEADER.match(call.text) and (offset := _offset_of(call)) is not None:
            self._begin_header(call.path, offset)
        file = self._files.get(call.path)
        if file is None:
            names = (path for path in self._files if path.rpartition("/")[0] == call.path)
            return call._replace(covered=frozenset(names if call.name in _SYNCS else ()))
        if call.name in _SYNCS:
            return call._replace(covered=frozenset(file.written))
        if call.name in _WRITES and call.handle in self._dsync:
            return call._replace(covered=frozenset(file.synced))
        if (offset := _offset_of(call)) is not None:
            self._destroy(file, file.by_offset.pop(offset, set()) & file.stored)
        return call

    def end(self, call: _Call, text: str) -> None:
        """Apply a call that has returned, unless it failed."""
        if (result := _RESULT.search(text[-_TAIL_CHARS:])) is None:
            return
        if found := _AIO_CONTEXT.match(call.text):
            context = self._aio_contexts.setdefault(found[1], _AioContext())
            if call.name == "io_submit":
                context.writes += _submitted_writes(call)[: int(result[1])]
            else:
                context.results += map(int, _AIO_RESULT.findall(text))
            if len(context.results) >= len(context.writes):
                self._end_async_writes(self._aio_contexts.pop(found[1]))
        elif call.name in _SYNCS:
            self._end_sync(call)
        elif call.name in _WRITES:
            self._end_write(call)
        elif call.name in _RENAMES or (call.name == "openat" and "O_CREAT" in call.text):
            paths = _QUOTED.findall(call.text)
            file = self._files.pop(paths[0], None) or _File(has_mark=False)
            file.is_new, file.is_name_durable = True, False
            self._files[paths[-1]] = file

    def _begin_header(self, path: str, offset: int) -> None:
        # Recovery does not search the files that a rewrite has written.
        if path.endswith(_SPARE_SUFFIX):
            return
        if self._unsynced_header not in (None, (path, offset)):
            self.order.early_headers.append((path, offset))
        self._unsynced_header = path, offset
        self.order.written_ahead_count += any(one.writes for one in self._aio_contexts.values())

    def _end_async_writes(self, context: _AioContext) -> None:
        if sorted(context.results) == sorted(size for _, size in context.writes):
            for write, _ in context.writes:
                self._end_write(write)
                self.order.async_count += len(_MARK.findall(write.text))

    def _end_sync(self, call: _Call) -> None:
        self.order.syncs_count += 1
        if self._unsynced_header is not None and self._unsynced_header[0] == call.path:
            self._unsynced_header = None
        if (file := self._files.get(call.path)) is not None:
            file.written -= call.covered
            (file.synced if file.has_mark else file.stored).update(call.covered)
            return
        for path in call.covered & self._files.keys():
            self._files[path].is_name_durable = not path.endswith(_SPARE_SUFFIX)

    def _end_write(self, call: _Call) -> None:
        file = self._files.setdefault(call.path, _File(call.path in self._dsync.values()))
        if call.handle in self._dsync:
            file.synced -= call.covered
            file.stored |= call.covered
            return
        marks = set(_MARK.findall(call.text))
        file.written |= marks
        if (offset := _offset_of(call)) is not None:
            file.by_offset[offset] = marks
        if marks and file.is_new:
            self.order.new_files.add(call.path)
        self.order.early += sorted(marks & self.order.unseen)
        self.order.unseen -= marks
        self.order.exposed += sorted(marks & self._destroyed)
        self._destroyed.difference_update(marks)

    def _destroy(self, file: _File, marks: set[str]) -> None:
        file.stored -= marks
        for mark in sorted(marks):
            if self._is_durable(mark):
                continue
            if self._is_written(mark):
                self.order.exposed.append(mark)
            else:
                self._destroyed.add(mark)

    def _is_durable(self, mark: str) -> bool:
        return any(file.is_name_durable and mark in file.stored for file in self._files.values())

    def _is_written(self, mark: str) -> bool:
        return any(
            mark in file.written or mark in file.synced or mark in file.stored
            for file in self._files.values()
        )


def _submitted_writes(call: _Call) -> list[tuple[_Call, int]]:
    """Return the writes of an ``io_submit`` as the equivalent ``pwrite64`` calls, with their sizes."""
    return [
        (_Call("pwrite64", int(handle), path, f"{data}, {size}, {offset}) = {size}"), int(size))
        for handle, path, data, size, offset in _AIO_WRITE.findall(call.text)
    ]


def _offset_of(call: _Call) -> int | None:
    """Return the file offset of a positioned write."""
    if call.name not in _POSITIONED_WRITES:
        return None
    found = _OFFSET.search(call.text[-_TAIL_CHARS:])
    return None if found is None else int(found[1])
