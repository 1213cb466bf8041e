"""Fork nodes and commands from preloaded parent processes, because imports dominate startup time.

A ``Forked`` process behaves like a ``Popen``, and its pid is not reused before it reports the exit.
Consecutive nodes come from different parents, so their string hashes differ. Parents exit with the
process that started them.

Do not use this for tests that depend on import order or measure startup or memory.
"""

import atexit
import gc
import itertools
import json
import os
import runpy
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

# The interpreter of nodes and ``sprawlctl``. The client's tests also run on one that the node rejects.
NODE_PYTHON: Final = os.environ.get("TESTS_NODE_PYTHON", sys.executable)
_ROOT: Final = Path(__file__).resolve().parents[3]
_PARENTS_COUNT: Final = 2
_NUMBER: Final = struct.Struct("i")
_PARENT: Final = "from tests.support.nodes.fork_server import serve; serve()"
# Prefixes of the variables that the loader or the interpreter reads at startup.
_STARTUP_VARIABLES: Final = ("LD_", "PYTHON", "LANG", "LC_", "TZ", "MALLOC_")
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
    "sprawl.node.wiring.build",
    "sprawl.node.wiring.replica_storage",
    "sprawl.broker.local_broker",
    "sprawl.cloud.tier",
    "sprawl.kafka.server",
    "sprawl.predictor.predictor",
    "sprawl.cli.ctl",
)

# Taken at import, so that the parents do not inherit the variables of the test that starts them.
_PARENT_ENV: Final = os.environ | {"PYTHONPATH": str(_ROOT)}
_parents: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}
_turns = itertools.cycle(range(_PARENTS_COUNT))
_lock = threading.Lock()


def supports(env: Mapping[str, str]) -> bool:
    """Return whether a forked process with these variables behaves like a new interpreter."""
    changed = (name for name, value in env.items() if _PARENT_ENV.get(name) != value)
    # The system libraries of macOS are not fork-safe.
    return sys.platform == "linux" and not any(n.startswith(_STARTUP_VARIABLES) for n in changed)


def start(
    command: Sequence[str],
    env: Mapping[str, str],
    *,
    cwd: Path,
    stdin: BinaryIO | None = None,
    stdout: BinaryIO | None = None,
    stderr: BinaryIO,
) -> Forked:
    """Run ``python -c CODE``, ``python -m MODULE`` or ``python SCRIPT``, with any arguments."""
    line, its_line = socket.socketpair()
    with its_line, Path(os.devnull).open("r+b") as null, _lock:
        turn = next(_turns)
        if turn not in _parents:
            _parents[turn] = _begin_parent()
        files = (its_line, stdin or null, stdout or null, stderr)
        socket.send_fds(_parents[turn][1], [b"."], [file.fileno() for file in files])
    line.sendall(json.dumps([command, dict(env), str(cwd)]).encode() + b"\n")
    return Forked(command, line)


@atexit.register
def _stop_parents() -> None:
    for process, orders in _parents.values():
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
            [NODE_PYTHON, "-c", _PARENT],
            cwd=_ROOT,
            env=_PARENT_ENV,
            stdin=its_orders,
            stdout=subprocess.DEVNULL,
        )
    return process, orders


def serve() -> None:
    """Serve fork requests until stdin closes. Return only in a child, after its program ends."""
    from sprawl.node.process.runtime import block_test_libraries

    block_test_libraries()
    gc.disable()
    orders = socket.socket(fileno=os.dup(0))
    with Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    for name in _IMPORTED:
        import_module(name)
    assert threading.active_count() == 1, "a fork would lose a thread that an import began"
    # A garbage collection would trigger copy-on-write of every page in each node.
    gc.freeze()
    gc.enable()
    watchers: list[int] = []
    while descriptors := socket.recv_fds(orders, 1, 4)[1]:
        if (watcher := os.fork()) == 0:
            orders.close()
            _run_program(_fork_child(*descriptors))
            return
        watchers = [pid for pid in (*watchers, watcher) if not os.waitpid(pid, os.WNOHANG)[0]]
        for descriptor in descriptors:
            os.close(descriptor)
    for watcher in watchers:
        os.waitpid(watcher, os.WNOHANG)
    os._exit(0)


def _fork_child(line_descriptor: int, *streams: int) -> list[str]:
    """Fork, and return the command in the child. The calling process becomes its watcher."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    with socket.socket(fileno=line_descriptor) as line:
        with line.makefile("rb") as lines:
            command, env, cwd = json.loads(lines.readline())
        if pid := os.fork():
            _watch(pid, line)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    return command


def _run_program(command: list[str]) -> None:
    # A node restarts itself by re-executing this command line.
    sys.orig_argv = command
    match command[1:]:
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            exec(code, {"__name__": "__main__"})
        case ["-m", *argv]:
            sys.argv = argv
            runpy.run_module(argv[0], run_name="__main__")
        case argv:
            sys.argv = argv
            runpy.run_path(argv[0], run_name="__main__")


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
