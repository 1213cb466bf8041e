"""Run a server on given cores and measure its process tree through ``/proc`` (Linux only).

Memory counts anonymous and shared pages. It excludes mapped files, such as LMDB's, because the
kernel can reclaim them.
"""

import os
import resource
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Self

START_S_MAX = 60.0
STOP_S_MAX = 10.0
TICK_S = 1 / os.sysconf("SC_CLK_TCK")


class NotReady(Exception):
    """A server exited or timed out during startup. The message includes the end of its log."""


@dataclass(frozen=True)
class Launch:
    """A server's launch configuration. ``ready`` is polled until it returns True."""

    command: Sequence[str]
    ready: Callable[[], bool]
    env: Mapping[str, str] = field(default_factory=dict)
    #: Runs once after the server is ready, for example to create a stream.
    prepare: Callable[[], object] = lambda: None


@dataclass(frozen=True)
class CpuTime:
    """CPU seconds used by a process tree."""

    user_s: float
    system_s: float

    def since(self, before: CpuTime) -> CpuTime:
        return CpuTime(self.user_s - before.user_s, self.system_s - before.system_s)


def accepts(port: int) -> bool:
    """Return True if the port accepts connections."""
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


def returns_200(url: str) -> bool:
    """Return True if a GET request returns 200."""
    try:
        with urllib.request.urlopen(url, timeout=1) as response:
            return bool(response.status == 200)
    except urllib.error.URLError, OSError:
        return False


@contextmanager
def on_core(*cores: int) -> Iterator[None]:
    """Pin this process and new children to ``cores``, and raise the open file limit."""
    before = os.sched_getaffinity(0)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


class Server:
    """A running server; a context manager that stops it."""

    def __init__(self, launch: Launch, workdir: Path, *cores: int) -> None:
        self.launch = launch
        self.log = workdir / "server.log"
        ours = ("SPRAWL_", "GOMAXPROCS")
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(ours)}
        began = time.perf_counter()
        with self.log.open("wb") as log, on_core(*cores):
            self.process = subprocess.Popen(
                list(launch.command),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=workdir,
                env={**inherited, **launch.env},
                start_new_session=True,
            )
        try:
            self.wait(began)
            # Seconds from process start to ready.
            self.ready_s = time.perf_counter() - began
            launch.prepare()
        except BaseException:
            self.stop()
            raise

    @property
    def line(self) -> str:
        """The command line with its variables, showing the working directory as ``DIR``."""
        variables = [f"{name}={value}" for name, value in self.launch.env.items()]
        return " ".join([*variables, *self.launch.command]).replace(str(self.log.parent), "DIR")

    def wait(self, began: float) -> None:
        """Poll every millisecond until the server is ready, or raise ``NotReady``."""
        name = self.launch.command[0]
        while not self.launch.ready():
            if self.process.poll() is not None:
                raise NotReady(f"{name} ended with {self.process.returncode}: {self.tail()}")
            if time.perf_counter() - began > START_S_MAX:
                raise NotReady(f"{name} not ready within {START_S_MAX} s: {self.tail()}")
            time.sleep(0.001)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def tail(self, length: int = 600) -> str:
        """The last lines of the server's output."""
        return self.log.read_text(errors="replace")[-length:]

    def stop(self) -> None:
        """Send SIGTERM and wait. After ``STOP_S_MAX``, kill the process group."""
        if self.process.poll() is not None:
            return
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def kill(self) -> None:
        """Kill the server and its child processes without waiting for a shutdown."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def tree(self) -> list[int]:
        """Pids of the server and all its descendants."""
        children: dict[int, list[int]] = {}
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and (fields := stat_fields(int(entry.name))):
                children.setdefault(int(fields[1]), []).append(int(entry.name))
        found, queue = [], [self.process.pid]
        while queue:
            pid = queue.pop()
            found.append(pid)
            queue += children.get(pid, [])
        return found

    def cpu(self) -> CpuTime:
        """Return the CPU time of the process tree and its exited children, at 10 ms resolution."""
        stats = [fields for pid in self.tree() if (fields := stat_fields(pid))]
        return CpuTime(
            sum(int(fields[11]) + int(fields[13]) for fields in stats) * TICK_S,
            sum(int(fields[12]) + int(fields[14]) for fields in stats) * TICK_S,
        )

    def exited_children_cpu_s(self) -> float:
        """Return the CPU time of the main process's exited children, at 10 ms resolution."""
        return sum(map(int, stat_fields(self.process.pid)[13:15])) * TICK_S

    def tree_bytes(self) -> int:
        """Memory of the tree; pages shared between its processes count once."""
        labels = ("Pss_Anon:", "Pss_Shmem:")
        return sum(memory_bytes(pid, "smaps_rollup", labels) for pid in self.tree())

    def first_bytes(self) -> int:
        """Return the memory of the main process."""
        return memory_bytes(self.process.pid, "status", ("RssAnon:", "RssShmem:"))


def stat_fields(pid: int) -> list[str]:
    """``/proc/<pid>/stat`` from the state on (index 0 = field 3); empty when the process is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return []
    return text.rpartition(")")[2].split()


def memory_bytes(pid: int, file: str, labels: tuple[str, ...]) -> int:
    """Sum in bytes of the labelled ``kB`` lines of a ``/proc`` file; 0 when the process is gone."""
    try:
        text = Path(f"/proc/{pid}/{file}").read_text()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in text.splitlines() if line.startswith(labels)) * 1024
