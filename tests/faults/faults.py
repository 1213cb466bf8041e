"""Fault injectors: one class per fault, with ``start(target)`` and ``stop()``.

A target is a process, volume or file. Each fault records start, done and stop events. ``start``
returns once the fault has happened or is armed. ``stop`` reverts it where possible and is
idempotent. No fault syncs the data that it is about to discard. Everything that a killed process
acknowledged was sent before the ``done`` event, though possibly after ``start``.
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
from typing import Final, Literal

import psutil

from tests.faults.history import History
from tests.support.cloud.s3_proxy import Rule, S3Proxy
from tests.support.needs import monotone_clock
from tests.support.nodes.process import NodeProcess
from tests.support.system.command import run
from tests.support.system.cpu_quota import new_quota
from tests.support.system.namespaces import DROP_LARGE, LIMIT_RATE, RESET, Space
from tests.support.system.volume import Volume

# While another node is offline, removal is rejected until its replicas are reassigned.
_REMOVAL_S: Final = 180
_STRACE_END_S: Final = 15
_PAGE_BYTES: Final = 4_096
_MEMBERS: Final = "cgroup.procs"

Shape = Literal["silence", "mute", "deaf", "refusal"]


class Fault[T]:
    """Base class that records fault events. An ``is_armed`` fault can fire until it is stopped."""

    is_armed = False

    def __init__(self, history: History) -> None:
        self._history = history
        self._name = ""

    def start(self, target: T) -> None:
        """Inject the fault."""
        self._name = getattr(target, "name", None) or str(target)
        self._note("start")
        self._begin(target)
        if not self.is_armed:
            self._note("done")

    def stop(self) -> None:
        """Revert the fault."""
        if self._name:
            self._end()
            if self.is_armed:
                self._note("done")
            self._note("stop")
            self._name = ""

    @contextlib.contextmanager
    def active(self, target: T) -> Iterator[None]:
        """Inject the fault for the duration of the block."""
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
        """By default there is nothing to revert."""


class Kill9(Fault[NodeProcess]):
    """Send SIGKILL immediately. The caller chooses the timing."""

    def _begin(self, target: NodeProcess) -> None:
        target.kill()


class LostDisk(Fault[NodeProcess]):
    """Kill the process and delete its data."""

    def _begin(self, target: NodeProcess) -> None:
        target.kill()
        shutil.rmtree(target.directory)


class Pause(Fault[NodeProcess]):
    """Suspend the process."""

    is_armed = True

    def _begin(self, target: NodeProcess) -> None:
        self._target = target
        target.signal(signal.SIGSTOP)

    def _end(self) -> None:
        self._target.signal(signal.SIGCONT)


class SlowProcessor(Fault[NodeProcess]):
    """Limit a process tree to a CPU fraction. ``stop`` sets ``halts_count`` (times throttled)."""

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
        # Move the processes back to the unlimited cgroup.
        for pid in (self._group / _MEMBERS).read_text().split():
            (self._group.parent / _MEMBERS).write_text(pid)
        self._group.rmdir()


class Removal(Fault[NodeProcess]):
    """Remove the node from the cluster through a peer and wait for its process to exit."""

    def __init__(self, history: History, by: NodeProcess) -> None:
        super().__init__(history)
        self._by = by

    def _begin(self, target: NodeProcess) -> None:
        # Only local clients may request this.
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
                    # The response to an earlier attempt was lost.
                    break
                # There may be no Raft leader, or a replica may still be catching up.
                if time.monotonic() > end_s:
                    raise
        if was_running:
            assert target.wait(60) == 1, "a removed node ends with status 1"


class Reset(Fault[Space]):
    """Reset both ends of every TCP connection in a namespace. Listeners are unaffected."""

    def _begin(self, target: Space) -> None:
        run(*target.command, *RESET, "state", "established")


class Partition(Fault[Space]):
    """Partition a namespace from ``others``.

    ``silence`` drops both directions, ``mute`` drops outgoing packets, ``deaf`` drops incoming
    packets and ``refusal`` resets connections.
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


class WrongMtu(Fault[Space]):
    """Drop packets above 1,400 bytes between a namespace and ``others``, without an ICMP error.

    ``direction`` is ``in``, ``out``, ``both``, or ``local`` for a drop in the sender's own kernel.
    """

    is_armed = True

    def __init__(self, history: History, direction: str, others: Sequence[Space]) -> None:
        super().__init__(history)
        self._direction = direction
        self._others = others
        self._healed: Final = contextlib.ExitStack()

    def _begin(self, target: Space) -> None:
        peers = ",".join(other.address for other in self._others)
        if self._direction == "local":
            self._drop(target, "OUTPUT", "-d", peers)
        if self._direction in {"in", "both"}:
            self._drop(target, "INPUT", "-s", peers)
        for other in self._others if self._direction in {"out", "both"} else ():
            self._drop(other, "INPUT", "-s", target.address)

    def _drop(self, space: Space, *match: str) -> None:
        run(*space.command, "iptables", "-A", *match, *DROP_LARGE)
        self._healed.callback(run, *space.command, "iptables", "-D", *match, *DROP_LARGE)

    def _end(self) -> None:
        self._healed.close()


class SlowNetwork(Fault[Space]):
    """Limit the rate at which a namespace sends to 8 Mbit/s."""

    def _begin(self, target: Space) -> None:
        self._space = target
        run("tc", "-n", target.name, "qdisc", "add", "dev", "eth0", *LIMIT_RATE)

    def _end(self) -> None:
        run("tc", "-n", self._space.name, "qdisc", "del", "dev", "eth0", "root")


class ClockStep(Fault[Path]):
    """Offset a process's wall clock. The target is its libfaketime timestamp file."""

    def __init__(self, history: History, offset_s: int) -> None:
        super().__init__(history)
        self._offset_s = offset_s

    def _begin(self, target: Path) -> None:
        self._file = target
        set_clock(target, self._offset_s)

    def _end(self) -> None:
        set_clock(self._file, 0)


class ClockStrobe(Fault[Path]):
    """Cycle the wall clock between ahead, correct and behind."""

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
    """Set the libfaketime clock offset."""
    put_text(file, f"{offset_s:+d}\n")


def put_text(file: Path, text: str) -> None:
    """Replace a file's contents atomically."""
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)


class PowerCut(Fault[NodeProcess]):
    """Simulate a power failure: shut down the volume, then kill the process.

    On return the volume is remounted with only the data that reached the disk.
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
    """Simulate a reboot that shifts the monotonic clock by ``ahead_s``.

    The node is down on return and uses the new clock at its next start.
    """

    def __init__(self, history: History, ahead_s: int) -> None:
        super().__init__(history)
        self._ahead_s = ahead_s

    def _begin(self, target: NodeProcess) -> None:
        target.kill()
        target.run_by = monotone_clock(self._ahead_s)


class _Traced(Fault[NodeProcess]):
    """Attach strace to a running process and write its output to ``trace``.

    ``paths`` limits tracing to those files, because both LMDB and sockets use ``writev``.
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
        # strace prints its first line once it has attached to all threads, or when it exits.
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
            # If the process is killed during detach, strace waits for the main thread, which waits
            # for the threads that strace still holds.
            self._strace.kill()
            self._strace.communicate()
        self._strace = None


class _Injected(_Traced):
    """Alter ``calls`` with strace's ``inject`` option."""

    def __init__(
        self, history: History, trace: Path, calls: str, change: str, paths: Sequence[Path]
    ) -> None:
        super().__init__(history, trace, paths)
        self._calls = calls
        self._change = change

    def _options(self) -> list[str]:
        return ["-e", f"trace={self._calls}", "-e", f"inject={self._calls}:{self._change}"]


class SyscallKill(_Injected):
    """Send SIGKILL on entry to the ``nth`` call, counted per syscall and thread.

    ``watched`` lists additional syscalls to trace.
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
    """Fail syscalls, for example ``fdatasync`` with ``EIO``. ``when`` uses strace syntax."""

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
    """Delay syscalls by ``delay_ms``, like ``fdatasync`` on a busy disk."""

    def __init__(self, history: History, trace: Path, calls: str, delay_ms: int) -> None:
        super().__init__(history, trace, calls, f"delay_enter={1_000 * delay_ms}", ())


class SyscallTrace(_Traced):
    """Trace writes, syncs and responses for ``order`` without injecting a fault."""

    CALLS: Final = (
        "openat,/^rename,/^unlink,pwrite64,pwritev,pwritev2,fdatasync,fsync,"
        "io_submit,io_getevents,write,writev,sendto,sendmsg"
    )

    # Bytes traced per buffer. On a busy machine one write can hold a message from every producer,
    # and truncated messages would not count as written.
    BYTES_MAX: Final = 16 << 20

    def _options(self) -> list[str]:
        size = str(self.BYTES_MAX)
        return ["-y", "-ttt", "-s", size, "-e", f"trace={self.CALLS}", "-e", "signal=none"]


class DiskFull(Fault[Volume]):
    """Fill a volume except for ``leave_bytes``. ``take`` fills more of it."""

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
        """Allocate up to ``count`` more bytes, stopping when the filesystem is full."""
        assert self._filler is not None
        chunk_bytes = 1 << 20
        handle = os.open(self._filler, os.O_WRONLY)
        try:
            end = os.fstat(handle).st_size + count
            while (size := os.fstat(handle).st_size) < end:
                try:
                    os.posix_fallocate(handle, size, min(chunk_bytes, end - size))
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    if chunk_bytes <= _PAGE_BYTES:
                        return
                    chunk_bytes //= 2
        finally:
            os.close(handle)

    def _end(self) -> None:
        if self._filler is not None:
            self._filler.unlink()
            self._filler = None


class SlowDisk(Fault[Volume]):
    """Limit a volume's write rate."""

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
    """Block all writes to a volume without failing them."""

    def _begin(self, target: Volume) -> None:
        self._volume = target
        target.freeze()

    def _end(self) -> None:
        self._volume.thaw()


class StoreBroken(Fault[S3Proxy]):
    """Apply a proxy rule to object store requests. ``what`` describes the fault."""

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


class _Corruption(Fault[Path]):
    """Base class for corrupting one file. ``stop`` restores it."""

    def __init__(self, history: History) -> None:
        super().__init__(history)
        self._kept: Path | None = None
        self._file: Path | None = None

    def _begin(self, target: Path) -> None:
        self._file = target
        # Keep the backup next to the history, outside the node's directory.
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
    """Flip the bit at ``bit``, or a random written bit. ``stop`` flips it back."""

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
        assert self._file is not None and self.bit is not None
        # The node may have deleted or truncated a log file.
        if self._file.exists() and self._file.stat().st_size > self.bit // 8:
            self._flip()


class Truncate(_Corruption):
    """Truncate a file to ``size`` bytes. A negative size counts from the end."""

    def __init__(self, history: History, size: int) -> None:
        super().__init__(history)
        self._size = size

    def _change(self, file: Path) -> None:
        size = self._size if self._size >= 0 else max(0, file.stat().st_size + self._size)
        os.truncate(file, size)


class Delete(_Corruption):
    """Delete a file."""

    def _change(self, file: Path) -> None:
        file.unlink()


class ZeroTail(_Corruption):
    """Zeroes the last ``count`` bytes of a file's data."""

    def __init__(self, history: History, count: int = _PAGE_BYTES) -> None:
        super().__init__(history)
        self._count = count

    def _change(self, file: Path) -> None:
        end = max((end for _, end in written_ranges(file)), default=0)
        with file.open("r+b") as stream:
            stream.seek(max(0, end - self._count))
            stream.write(bytes(min(self._count, end)))


class Swap(_Corruption):
    """Swap two files, or two pages of one file."""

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
        # The node may have deleted the file.
        with contextlib.suppress(FileNotFoundError):
            self._file.rename(self._other)
        super()._end()


class OldCopy(_Corruption):
    """Replace a file with its earlier ``copy``."""

    def __init__(self, history: History, copy: Path) -> None:
        super().__init__(history)
        self._copy = copy

    def _change(self, file: Path) -> None:
        copy_sparse(self._copy, file)


def copy_sparse(source: Path, target: Path) -> None:
    """Copy a file, preserving holes."""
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
    """Return the ``[first, end)`` ranges of a file that are not holes."""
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
