"""Starts nodes by forking a process that has imported them: imports are most of what a start costs.

In: what ``python -c`` would be given, an environment, a log. Out: a ``Forked``, which is watched and signalled as a ``Popen`` is.
Invariants: a process id is not given away before ``Forked`` has told of its end; nodes that start one after another come from
different parents, so their hashes of strings differ as they would; a parent ends with whoever began it. What depends on the
order of imports, or measures a start or a node's memory, must not start here.
"""

import gc
import itertools
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import BinaryIO, Final

_ROOT: Final = Path(__file__).resolve().parents[2]
_PARENTS_COUNT: Final = 5
"""As many as the largest clusters have nodes."""
_NUMBER: Final = struct.Struct("i")
_PARENT: Final = "from tests.faults.nursery import serve; exec(serve(), {'__name__': '__main__'})"
_IMPORTED: Final = (
    "ctypes",
    "uvloop",
    "sprawl.cli.node",
    "sprawl.node.launch",
    "sprawl.node.node",
    "sprawl.cluster.membership",
    "sprawl.edge.server",
    "sprawl.log.startup",
    "sprawl.delivery.push.manager",
)


class Nursery:
    """The parents; each is begun when it is first needed."""

    def __init__(self) -> None:
        self._parents: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}
        self._turns = itertools.cycle(range(_PARENTS_COUNT))
        self._lock = threading.Lock()

    def start(self, command: Sequence[str], env: Mapping[str, str], stderr: BinaryIO) -> "Forked":
        """Runs ``python -c code arguments…`` in the root of the checkout, without stdout."""
        line, its_line = socket.socketpair()
        with its_line, self._lock:
            turn = next(self._turns)
            if turn not in self._parents:
                self._parents[turn] = _begin_parent()
            socket.send_fds(self._parents[turn][1], [b"."], [its_line.fileno(), stderr.fileno()])
        line.sendall(json.dumps([command, dict(env)]).encode() + b"\n")
        return Forked(command, line)

    def close(self) -> None:
        """Ends the parents, not their nodes."""
        for process, orders in self._parents.values():
            orders.close()
            process.wait()


class Forked:
    """A node that another process waits for, which tells its id and then its exit status."""

    def __init__(self, command: Sequence[str], line: socket.socket) -> None:
        self._command = command
        self._line = line
        self._lock = threading.RLock()
        self._status: int | None = None
        self.pid: Final = self._number()

    def poll(self) -> int | None:
        """Its exit status, the negative number of a signal that ended it, or None while it runs."""
        with self._lock:
            if self._status is None and self._has_ended():
                self._status = self._number()
                # The other end closes once the process is no more.
                self._line.shutdown(socket.SHUT_WR)
                self._line.recv(1)
                self._line.close()
            return self._status

    def wait(self, timeout: float) -> int:
        """The same once it has ended. Raises TimeoutExpired."""
        end_s = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > end_s:
                raise subprocess.TimeoutExpired(self._command, timeout)
            time.sleep(0.005)
        return status

    def send_signal(self, number: int) -> None:
        """Nothing once it has ended."""
        with self._lock:
            if self.poll() is None:
                os.kill(self.pid, number)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def _has_ended(self) -> bool:
        watch = select.poll()
        watch.register(self._line, select.POLLIN)
        return bool(watch.poll(0))

    def _number(self) -> int:
        told = self._line.recv(_NUMBER.size, socket.MSG_WAITALL)
        assert told, "the parent of a node has ended; its words are on stderr"
        number: int = _NUMBER.unpack(told)[0]
        return number


def _begin_parent() -> tuple[subprocess.Popen[bytes], socket.socket]:
    orders, its_orders = socket.socketpair()
    with its_orders:
        process = subprocess.Popen(
            [sys.executable, "-c", _PARENT],
            cwd=_ROOT,
            env=os.environ | {"PYTHONPATH": str(_ROOT)},
            stdin=its_orders,
            stdout=subprocess.DEVNULL,
        )
    return process, orders


def serve() -> str:
    """Is a parent until its stdin is closed; returns in each node alone, with the code that this is to run."""
    orders = socket.socket(fileno=os.dup(0))
    with Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for name in _IMPORTED:
        import_module(name)
    assert threading.active_count() == 1, "a fork would lose a thread that an import began"
    # A collection would have each node copy all pages.
    gc.freeze()
    watchers: list[int] = []
    while descriptors := socket.recv_fds(orders, 1, 2)[1]:
        if (watcher := os.fork()) == 0:
            orders.close()
            return _fork_node(*descriptors)
        watchers = [pid for pid in (*watchers, watcher) if not os.waitpid(pid, os.WNOHANG)[0]]
        for descriptor in descriptors:
            os.close(descriptor)
    for watcher in watchers:
        os.waitpid(watcher, os.WNOHANG)
    os._exit(0)


def _fork_node(line_descriptor: int, stderr: int) -> str:
    """Returns in the node; this process stays to watch it."""
    os.dup2(stderr, 2)
    os.close(stderr)
    with socket.socket(fileno=line_descriptor) as line:
        with line.makefile("rb") as lines:
            command, env = json.loads(lines.readline())
        if pid := os.fork():
            _watch(pid, line)
    os.environ.clear()
    os.environ.update(env)
    _, _, code, *arguments = command
    # A node that begins again runs the command that it takes for its own.
    sys.orig_argv, sys.argv = command, ["-c", *arguments]
    return str(code)


def _watch(pid: int, line: socket.socket) -> None:
    """Tells what ``Forked`` reads, and ends this process."""
    try:
        line.sendall(_NUMBER.pack(pid))
        end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert end is not None
        status = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
        line.sendall(_NUMBER.pack(status))
        line.recv(1)
        os.waitpid(pid, 0)
    finally:
        os._exit(0)
