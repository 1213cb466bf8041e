"""Everything that is done to a node: one class a fault, with ``start(target)`` and ``stop()``.

In: a target (a process, a volume, files). Out: damage, and three lines in the history with their
times. Invariants: ``start`` returns when the fault has happened or is armed; ``stop`` takes it away
where it can be taken away, and twice does nothing; no fault syncs what it is about to lose; what a
process acknowledged before it died was sent before the line ``done``, whatever came after ``start``.
"""

import contextlib
import errno
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, Generic, Literal, TypeVar

import psutil

from tests.faults.command import run
from tests.faults.history import History
from tests.faults.node import NodeProcess
from tests.faults.processor import new_quota
from tests.faults.s3_proxy import Rule, S3Proxy
from tests.faults.spaces import RESET, Space
from tests.faults.volume import Volume
from tests.needs import monotone_clock

# Where another node is away, a removal is refused until others have taken its places: that begins a minute after its link has ended.
_REMOVAL_S: Final = 180
_STRACE_END_S: Final = 15
_PAGE_BYTES: Final = 4_096
_MEMBERS: Final = "cgroup.procs"

Shape = Literal["silence", "mute", "deaf", "refusal"]

T = TypeVar("T")


class Fault(Generic[T]):
    """What all faults share: their lines in the history.

    One that ``is_armed`` may happen at any time until it is taken away.
    """

    is_armed = False

    def __init__(self, history: History) -> None:
        self._history = history
        self._name = ""

    def start(self, target: T) -> None:
        """Does it."""
        self._name = getattr(target, "name", None) or str(target)
        self._note("start")
        self._begin(target)
        if not self.is_armed:
            self._note("done")

    def stop(self) -> None:
        """Takes it away."""
        if self._name:
            self._end()
            if self.is_armed:
                self._note("done")
            self._note("stop")
            self._name = ""

    @contextlib.contextmanager
    def active(self, target: T) -> Iterator[None]:
        """It is there inside the block, and gone behind it, whatever happened."""
        self.start(target)
        try:
            yield
        finally:
            self.stop()

    def _note(self, phase: str) -> None:
        self._history.fault(type(self).__name__, self._name, phase)

    def _begin(self, target: T) -> None:
        raise NotImplementedError

    def _end(self) -> None:
        """Nothing to take away."""


class Kill9(Fault[NodeProcess]):
    """SIGKILL, now; the caller draws the moment."""

    def _begin(self, target: NodeProcess) -> None:
        target.kill()


class LostDisk(Fault[NodeProcess]):
    """The process dies, and all that it had on disk is gone for good."""

    def _begin(self, target: NodeProcess) -> None:
        target.kill()
        shutil.rmtree(target.directory)


class Pause(Fault[NodeProcess]):
    """The process stands still, until it is taken away."""

    is_armed = True

    def _begin(self, target: NodeProcess) -> None:
        self._target = target
        target.signal(signal.SIGSTOP)

    def _end(self) -> None:
        self._target.signal(signal.SIGCONT)


class SlowProcessor(Fault[NodeProcess]):
    """The process has this share of a processor, with all that it started, until it is taken away.

    ``halts_count`` says then how often it was held up.
    """

    is_armed = True
    halts_count = 0

    def __init__(self, history: History, share: float) -> None:
        super().__init__(history)
        self._share = share

    def _begin(self, target: NodeProcess) -> None:
        self._group = new_quota(self._share)
        process = psutil.Process(target.pid)
        for one in (process, *process.children(recursive=True)):
            (self._group / _MEMBERS).write_text(str(one.pid))

    def _end(self) -> None:
        figures = (self._group / "cpu.stat").read_text().split()
        self.halts_count = int(figures[figures.index("nr_throttled") + 1])
        # Back to all others, whom nothing bounds.
        for pid in (self._group / _MEMBERS).read_text().split():
            (self._group.parent / _MEMBERS).write_text(pid)
        self._group.rmdir()


class Removal(Fault[NodeProcess]):
    """Another node takes it out of their cluster, for good; its process has ended on return."""

    def __init__(self, history: History, by: NodeProcess) -> None:
        super().__init__(history)
        self._by = by

    def _begin(self, target: NodeProcess) -> None:
        # Only clients on its own host may ask for that.
        url = f"http://127.0.0.1:{self._by.port}"
        command = [*self._by.run_by, sys.executable, "-m", "sprawl.cli.ctl", "cluster", "remove"]
        was_running = target.is_running()
        end_s = time.monotonic() + _REMOVAL_S
        while target.is_running() == was_running:
            try:
                run(*command, "--yes", f"--nodes={url}", target.node_id)
                break
            except OSError as error:
                if "is not a member" in str(error):
                    # The answer to an earlier try was lost.
                    break
                # Now and then nobody leads the agreement, or a replica has yet to get something.
                if time.monotonic() > end_s:
                    raise
        if was_running:
            assert target.wait(60) == 1, "a removed node ends with status 1"


class Reset(Fault[Space]):
    """Every TCP connection of a space ends by a reset, at both of its ends; who listens goes on."""

    def _begin(self, target: Space) -> None:
        run(*target.command, *RESET, "state", "established")


class LostDatagrams(Fault[Path]):
    """Of what a ``muddled`` node gossips this share is lost, until it is taken away; the target is the file that says so."""

    is_armed = True

    def __init__(self, history: History, share: float) -> None:
        super().__init__(history)
        self._share = share

    def _begin(self, target: Path) -> None:
        self._file, self._before = target, target.read_text()
        put_text(target, str(self._share))

    def _end(self) -> None:
        put_text(self._file, self._before)


class Partition(Fault[Space]):
    """Cuts a space off from ``others``, until it is taken away.

    ``silence``: what either sends is lost; ``mute``: what it sends; ``deaf``: what it would hear; ``refusal``: each is reset.
    """

    is_armed = True

    def __init__(self, history: History, shape: Shape, others: Sequence[Space]) -> None:
        super().__init__(history)
        self._shape = shape
        self._others = others
        self._healed: Final = contextlib.ExitStack()

    def _note(self, phase: str) -> None:
        self._history.fault(f"{type(self).__name__}: {self._shape}", self._name, phase)

    def _begin(self, target: Space) -> None:
        for other in self._others:
            for one, to, shape in ((target, other, "mute"), (other, target, "deaf")):
                if self._shape == "refusal":
                    one.refuse(to)
                    self._healed.callback(one.accept, to)
                elif self._shape in {"silence", shape}:
                    one.lose(to)
                    self._healed.callback(one.find, to)

    def _end(self) -> None:
        self._healed.close()


class ClockStep(Fault[Path]):
    """The wall clock of a program under libfaketime is off; the target is its timestamp file."""

    def __init__(self, history: History, offset_s: int) -> None:
        super().__init__(history)
        self._offset_s = offset_s

    def _begin(self, target: Path) -> None:
        self._file = target
        set_clock(target, self._offset_s)

    def _end(self) -> None:
        set_clock(self._file, 0)


class ClockStrobe(Fault[Path]):
    """The same, ahead, right and behind in turns, until it is taken away."""

    is_armed = True

    def __init__(self, history: History, offset_s: int, period_s: float) -> None:
        super().__init__(history)
        self._offsets_s = (offset_s, 0, -offset_s)
        self._period_s = period_s
        self._ended = threading.Event()

    def _begin(self, target: Path) -> None:
        self._thread = threading.Thread(target=self._strobe, args=(target,), daemon=True)
        self._thread.start()

    def _strobe(self, file: Path) -> None:
        for offset_s in itertools.cycle(self._offsets_s):
            set_clock(file, offset_s)
            if self._ended.wait(self._period_s):
                break
        set_clock(file, 0)

    def _end(self) -> None:
        self._ended.set()
        self._thread.join()


def set_clock(file: Path, offset_s: int) -> None:
    """What libfaketime adds to the machine's time from now on."""
    put_text(file, f"{offset_s:+d}\n")


def put_text(file: Path, text: str) -> None:
    """A file holds this from now on; nobody ever reads half of it."""
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)


class PowerCut(Fault[NodeProcess]):
    """The machine's power fails under a living node: its volume first, then its process.

    On return the volume is mounted again and holds what a disk would hold.
    """

    def __init__(self, history: History, volume: Volume) -> None:
        super().__init__(history)
        self._volume = volume

    def _begin(self, target: NodeProcess) -> None:
        self._volume.cut_power()
        target.kill()
        self._volume.unmount()
        self._volume.mount()


class Reboot(Fault[NodeProcess]):
    """The machine starts again under a node: its monotone clock begins elsewhere, ``ahead_s`` from now.

    The node is down on return, and its next start is one of the new boot.
    """

    def __init__(self, history: History, ahead_s: int) -> None:
        super().__init__(history)
        self._ahead_s = ahead_s

    def _begin(self, target: NodeProcess) -> None:
        target.kill()
        target.run_by = monotone_clock(self._ahead_s)


class _Traced(Fault[NodeProcess]):
    """strace on a running process; its output is in ``trace``.

    ``paths`` restricts it to calls on these files: LMDB writes by ``writev``, and so do sockets.
    """

    is_armed = True

    def __init__(self, history: History, trace: Path, paths: Sequence[Path] = ()) -> None:
        super().__init__(history)
        self.trace: Final = trace
        self._paths = paths
        self._strace: subprocess.Popen[str] | None = None

    def _options(self) -> list[str]:
        raise NotImplementedError

    def _begin(self, target: NodeProcess) -> None:
        command = ["strace", "-f", "-o", str(self.trace), *self._options()]
        command += [f"--trace-path={path}" for path in self._paths] + ["-p", str(target.pid)]
        self._strace = strace = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        assert strace.stderr is not None
        # Its first line comes when it holds all threads there are, or when it ends.
        line = strace.stderr.readline()
        while "Requested path" in line:
            line = strace.stderr.readline()
        if "attached" not in line:
            self._end()
            raise OSError(f"{' '.join(command)}: {line.strip()}")

    def _end(self) -> None:
        if self._strace is None:
            return
        if self._strace.poll() is None:
            self._strace.send_signal(signal.SIGINT)
        try:
            self._strace.communicate(timeout=_STRACE_END_S)
        except subprocess.TimeoutExpired:
            # Where the process is killed while strace lets go of it, that waits for the first thread, and this for the others that it holds.
            self._strace.kill()
            self._strace.communicate()
        self._strace = None


class _Injected(_Traced):
    """strace that changes what ``calls`` do, as its ``inject`` option says."""

    def __init__(
        self, history: History, trace: Path, calls: str, change: str, paths: Sequence[Path]
    ) -> None:
        super().__init__(history, trace, paths)
        self._calls = calls
        self._change = change

    def _options(self) -> list[str]:
        return ["-e", f"trace={self._calls}", "-e", f"inject={self._calls}:{self._change}"]


class SyscallKill(_Injected):
    """SIGKILL when the ``nth`` of these calls is entered, of each kind and thread.

    ``watched`` are calls that are in the trace beside them.
    """

    def __init__(
        self,
        history: History,
        trace: Path,
        calls: str,
        nth: int,
        paths: Sequence[Path] = (),
        watched: Sequence[str] = (),
    ) -> None:
        super().__init__(history, trace, calls, f"signal=KILL:when={nth}", paths)
        self._watched = watched

    def _options(self) -> list[str]:
        return [*super()._options(), "-e", f"trace={','.join([self._calls, *self._watched])}"]


class SyscallError(_Injected):
    """An error from calls, as ``EIO`` from ``fdatasync``; ``when`` as strace counts them."""

    def __init__(
        self,
        history: History,
        trace: Path,
        calls: str,
        error: str,
        when: str = "1+",
        paths: Sequence[Path] = (),
    ) -> None:
        super().__init__(history, trace, calls, f"error={error}:when={when}", paths)


class SyscallDelay(_Injected):
    """Calls that take ``delay_ms`` longer, as ``fdatasync`` does on a disk that is busy."""

    def __init__(self, history: History, trace: Path, calls: str, delay_ms: int) -> None:
        super().__init__(history, trace, calls, f"delay_enter={1_000 * delay_ms}", ())


class SyscallTrace(_Traced):
    """No fault: all writes, syncs and answers, for ``order``."""

    CALLS: Final = (
        "openat,close,pwrite64,pwritev,pwritev2,fdatasync,fsync,sync_file_range,msync,"
        "write,writev,sendto,sendmsg"
    )

    # Of one buffer. On a busy machine all producers wait for the same commit, so a write may hold a
    # message of each; what is not shown of it would not count as written.
    BYTES_MAX: Final = 16 << 20

    def _options(self) -> list[str]:
        size = str(self.BYTES_MAX)
        return ["-y", "-ttt", "-s", size, "-e", f"trace={self.CALLS}", "-e", "signal=none"]


class DiskFull(Fault[Volume]):
    """A filler takes all but ``leave_bytes`` of a volume; ``take`` takes more of what is left."""

    def __init__(self, history: History, leave_bytes: int = 0) -> None:
        super().__init__(history)
        self._leave_bytes = leave_bytes
        self._filler: Path | None = None

    def _begin(self, target: Volume) -> None:
        self._filler = target.path / "filler"
        self._filler.touch()
        self._volume = target
        self.take(max(0, target.free_bytes() - self._leave_bytes))

    def take(self, count: int) -> None:
        """Takes up to ``count`` bytes more, in pieces, until the filesystem has no more."""
        assert self._filler is not None
        piece = 1 << 20
        handle = os.open(self._filler, os.O_WRONLY)
        try:
            end = os.fstat(handle).st_size + count
            while (size := os.fstat(handle).st_size) < end:
                try:
                    os.posix_fallocate(handle, size, min(piece, end - size))
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    if piece <= _PAGE_BYTES:
                        return
                    piece //= 2
        finally:
            os.close(handle)

    def _end(self) -> None:
        if self._filler is not None:
            self._filler.unlink()
            self._filler = None


class SlowDisk(Fault[Volume]):
    """A volume takes so many bytes a second, until it is taken away."""

    is_armed = True

    def __init__(self, history: History, bytes_a_second: int) -> None:
        super().__init__(history)
        self._bytes_a_second = bytes_a_second

    def _begin(self, target: Volume) -> None:
        self._volume = target
        target.limit_writes(self._bytes_a_second)

    def _end(self) -> None:
        self._volume.limit_writes(0)


class HangingDisk(Fault[Volume]):
    """A volume takes nothing and fails nothing, until it is taken away."""

    def _begin(self, target: Volume) -> None:
        self._volume = target
        target.freeze()

    def _end(self) -> None:
        self._volume.thaw()


class StoreBroken(Fault[S3Proxy]):
    """The object store answers what a rule makes of it, until it is taken away; ``what`` says how."""

    is_armed = True

    def __init__(self, history: History, what: str, rule: Rule) -> None:
        super().__init__(history)
        self.rule: Final = rule
        self._what = what
        self._proxy: S3Proxy | None = None

    def _note(self, phase: str) -> None:
        self._history.fault(type(self).__name__, f"{self._name}: {self._what}", phase)

    def _begin(self, target: S3Proxy) -> None:
        self._proxy = target
        target.add(self.rule)

    def _end(self) -> None:
        if self._proxy is not None:
            self._proxy.remove(self.rule)
            self._proxy = None


class _Damage(Fault[Path]):
    """A change of one file; ``stop`` puts the file back as it was."""

    def __init__(self, history: History) -> None:
        super().__init__(history)
        self._kept: Path | None = None
        self._file: Path | None = None

    def _begin(self, target: Path) -> None:
        self._file = target
        # Beside the history: the directory holds what the node put there and nothing else.
        self._kept = self._history.path.with_name(f"{target.name}.kept")
        copy_sparse(target, self._kept)
        self._change(target)

    def _change(self, file: Path) -> None:
        raise NotImplementedError

    def _end(self) -> None:
        assert self._kept is not None and self._file is not None
        copy_sparse(self._kept, self._file)
        self._kept.unlink()


class BitFlip(Fault[Path]):
    """One bit at ``bit`` of a file, or anywhere in its written ranges; ``stop`` flips it back."""

    def __init__(self, history: History, draw: random.Random, bit: int | None = None) -> None:
        super().__init__(history)
        self._draw = draw
        self.bit = bit
        self._file: Path | None = None

    def _begin(self, target: Path) -> None:
        self._file = target
        if self.bit is None:
            ranges = written_ranges(target)
            at = self._draw.randrange(sum(end - first for first, end in ranges))
            for first, end in ranges:
                if at < end - first:
                    break
                at -= end - first
            self.bit = (first + at) * 8 + self._draw.randrange(8)
        self._flip()

    def _flip(self) -> None:
        assert self._file is not None and self.bit is not None
        with self._file.open("r+b") as stream:
            stream.seek(self.bit // 8)
            byte = stream.read(1)[0]
            stream.seek(self.bit // 8)
            stream.write(bytes([byte ^ (1 << self.bit % 8)]))

    def _end(self) -> None:
        self._flip()


class Truncate(_Damage):
    """Cuts a file at ``size`` bytes; below zero counts from the end."""

    def __init__(self, history: History, size: int) -> None:
        super().__init__(history)
        self._size = size

    def _change(self, file: Path) -> None:
        size = self._size if self._size >= 0 else max(0, file.stat().st_size + self._size)
        os.truncate(file, size)


class ZeroTail(_Damage):
    """Zeroes the last ``count`` bytes of a file's data."""

    def __init__(self, history: History, count: int = _PAGE_BYTES) -> None:
        super().__init__(history)
        self._count = count

    def _change(self, file: Path) -> None:
        end = max((end for _, end in written_ranges(file)), default=0)
        with file.open("r+b") as stream:
            stream.seek(max(0, end - self._count))
            stream.write(bytes(min(self._count, end)))


class Swap(_Damage):
    """Two files change places, or two pages of one file."""

    def __init__(self, history: History, other: Path | None = None) -> None:
        super().__init__(history)
        self._other = other

    def _change(self, file: Path) -> None:
        if self._other is not None:
            held = file.with_name(f".{file.name}.swapped")
            file.rename(held)
            self._other.rename(file)
            held.rename(self._other)
            return
        pages = written_ranges(file)[-1][1] // _PAGE_BYTES
        assert pages > 1, "one page has none to change places with"
        first, second = (pages - 2) * _PAGE_BYTES, (pages - 1) * _PAGE_BYTES
        with file.open("r+b") as stream:
            stream.seek(first)
            one = stream.read(_PAGE_BYTES)
            stream.seek(second)
            two = stream.read(_PAGE_BYTES)
            stream.seek(first)
            stream.write(two)
            stream.seek(second)
            stream.write(one)

    def _end(self) -> None:
        if self._other is None:
            super()._end()
            return
        assert self._kept is not None and self._file is not None
        self._file.rename(self._other)
        super()._end()


class OldCopy(_Damage):
    """A file is again what it was when ``copy`` was made of it."""

    def __init__(self, history: History, copy: Path) -> None:
        super().__init__(history)
        self._copy = copy

    def _change(self, file: Path) -> None:
        copy_sparse(self._copy, file)


def copy_sparse(source: Path, target: Path) -> None:
    """A copy in which holes stay holes."""
    with source.open("rb") as reading, target.open("wb") as writing:
        for start, end in written_ranges(source):
            first = start
            reading.seek(first)
            writing.seek(first)
            while first < end and (data := reading.read(min(1 << 20, end - first))):
                writing.write(data)
                first += len(data)
        writing.truncate(source.stat().st_size)


def written_ranges(file: Path) -> list[tuple[int, int]]:
    """Where a file holds data, as ``[first, end)``; what lies between are holes."""
    size = file.stat().st_size
    handle = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    ranges = []
    try:
        at = 0
        while at < size:
            try:
                first = os.lseek(handle, at, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                break
            at = os.lseek(handle, first, os.SEEK_HOLE)
            ranges.append((first, at))
    finally:
        os.close(handle)
    return ranges
