"""Fork nodes from preloaded parent processes, because imports dominate startup time.

A ``Forked`` process behaves like a ``Popen``, and its pid is not reused before it reports the exit.
Consecutive nodes come from different parents, so their string hashes differ. Parents exit with the
process that started them.

Do not use this for tests that depend on import order or measure startup or memory.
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

_ROOT: Final = Path(__file__).resolve().parents[3]
_PARENTS_COUNT: Final = 5
"""One parent per node of the largest test cluster."""
_NUMBER: Final = struct.Struct("i")
_PARENT: Final = (
    "from tests.support.nodes.fork_server import serve; exec(serve(), {'__name__': '__main__'})"
)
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


class ForkServer:
    """A pool of lazily started parent processes."""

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
        """Stop the parents, leaving their nodes running."""
        for process, orders in self._parents.values():
            orders.close()
            process.wait()


class Forked:
    """A forked node whose watcher process reports its pid and exit status."""

    def __init__(self, command: Sequence[str], line: socket.socket) -> None:
        self._command = command
        self._line = line
        self._lock = threading.RLock()
        self._status: int | None = None
        self.pid: Final = self._number()

    def poll(self) -> int | None:
        """Return the exit status, a negated signal number, or None while the node is running."""
        with self._lock:
            if self._status is None and self._has_ended():
                self._status = self._number()
                # The watcher closes its end once the process is gone.
                self._line.shutdown(socket.SHUT_WR)
                self._line.recv(1)
                self._line.close()
            return self._status

    def wait(self, timeout: float) -> int:
        """Wait for the exit status. Raise TimeoutExpired on timeout."""
        end_s = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > end_s:
                raise subprocess.TimeoutExpired(self._command, timeout)
            time.sleep(0.005)
        return status

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited."""
        with self._lock:
            if self.poll() is None:
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def _has_ended(self) -> bool:
        watch = select.poll()
        watch.register(self._line, select.POLLIN)
        return bool(watch.poll(0))

    def _number(self) -> int:
        reported = self._line.recv(_NUMBER.size, socket.MSG_WAITALL)
        assert reported, "the parent of a node has ended; its words are on stderr"
        number: int = _NUMBER.unpack(reported)[0]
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
    """Serve fork requests until stdin closes. Return only in a child, with the code to run."""
    orders = socket.socket(fileno=os.dup(0))
    with Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for name in _IMPORTED:
        import_module(name)
    assert threading.active_count() == 1, "a fork would lose a thread that an import began"
    # A garbage collection would trigger copy-on-write of every page in each node.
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
    """Fork and return in the node. The calling process becomes its watcher."""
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
    # A node restarts itself by re-executing this command line.
    sys.orig_argv, sys.argv = command, ["-c", *arguments]
    return str(code)


def _watch(pid: int, line: socket.socket) -> None:
    """Report the pid and exit status to ``Forked``, then exit."""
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
