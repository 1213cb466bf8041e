"""A restartable node process with fixed ports and a persistent directory.

``start`` waits for readiness or raises with the node's output. ``close`` leaves no process behind,
and only the process started here is ever signalled. ``program`` selects the product or a test
variant, and ``planted`` injects a bug from ``tests/faults/planted.py``.
"""

import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import httpx
import psutil

from sprawl.limits import VOLUME_WARN_PERCENT
from sprawl.log.store.filesystem import MEMORY_TYPES, file_system_of
from sprawl.log.store.reader_table import TABLE_NAME
from tests.support.nodes import fork_server
from tests.support.nodes.fork_server import Forked
from tests.support.nodes.variants import PROGRAMS, ignoring_volume_usage, tolerating_stalls
from tests.support.ports import free_port

READY_S: Final = 60
_TABLES: Final = f"*/{TABLE_NAME}"
_ROOT: Final = Path(__file__).resolve().parents[3]
_PANIC: Final = re.compile(r"panicked at .*\n.*|retried: internal error (?!InjectedError).*")

# The first Rust panic, or internal error of a retried job, of each closed node.
# ``tests/conftest.py`` reports and clears them.
panics: Final[list[str]] = []


class StartFailed(Exception):
    """The node exited before it was ready, with exit code ``status`` and output ``text``."""

    def __init__(self, status: int | None, text: str) -> None:
        super().__init__(f"exit status {status}: {text[-2_000:]}")
        self.status = status
        self.text = text


class NodeProcess:
    """One node across restarts. Use it as a context manager."""

    def __init__(
        self,
        directory: Path,
        log: Path,
        settings: Mapping[str, str] | None = None,
        program: str = "sprawl",
        planted: str = "",
        address: str = "127.0.0.1",
        bind_port: int = 0,
    ) -> None:
        self.directory: Final = directory
        self.log: Final = log
        self.port: Final = free_port()
        # Applies to the next start.
        self.settings: Final = dict(settings or {})
        # Identifies the node in histories.
        self.name: Final = self.settings.get("SPRAWL_NODE_ID", "node")
        self.address: Final = address
        # The peer address, program and source tree also apply to the next start.
        self.bind_address = address
        self.program = program
        self.root = _ROOT
        # Optional wrapper command for the next start.
        self.run_by: Sequence[str] = ()
        # With False, each start runs a new interpreter, as a test of startup or memory needs.
        self.may_fork = True
        # With True, failure detection is slow enough that a busy machine causes no election.
        self.tolerates_stalls = False
        self._planted = planted
        processes = int(self.settings.get("SPRAWL_PROCESSES", "1"))
        self.bind_port: Final = bind_port or free_port(processes)
        self._health_port = free_port(processes)
        self._process: subprocess.Popen[bytes] | Forked | None = None
        self.ready_s: float = 0
        # Shared memory from earlier runs. A killed node leaves it for the next start to remove.
        self._tables: set[Path] = set()

    @property
    def pid(self) -> int:
        """The current process id."""
        assert self._process is not None
        return self._process.pid

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.port}"

    @property
    def health_url(self) -> str:
        return f"http://{self.address}:{self._health_port}"

    @property
    def node_id(self) -> str:
        """The node id for the next start. Changing it does not change ``name``."""
        return self.settings.get("SPRAWL_NODE_ID", self.name)

    def is_running(self) -> bool:
        """True from ``start`` until the process has ended."""
        return self._process is not None and self._process.poll() is None

    def start(self, path: str = "/ready") -> None:
        """Start the node. Raise StartFailed if it exits or ``path`` is not 200 within ``READY_S``."""
        began = self.log.stat().st_size if self.log.exists() else 0
        begin = time.monotonic()
        process = self.spawn()
        while time.monotonic() < begin + READY_S:
            if process.poll() is not None:
                break
            with suppress(OSError, httpx.TransportError):
                # Creating a client per attempt would add 10% to the startup time.
                socket.create_connection((self.address, self.port), timeout=10).close()
                if httpx.get(f"{self.url}{path}", timeout=10).status_code == 200:
                    self.ready_s = time.monotonic() - begin
                    links = self.directory.glob(_TABLES)
                    self._tables |= {link.readlink() for link in links if link.is_symlink()}
                    return
            time.sleep(min(0.02 + (time.monotonic() - begin) / 20, 0.1))
        status = process.poll()
        self.kill()
        raise StartFailed(status, self.log.read_bytes()[began:].decode("utf-8", "replace"))

    def spawn(self) -> subprocess.Popen[bytes] | Forked:
        """Start the node without waiting."""
        assert not self.is_running()
        program = PROGRAMS[self.program]
        if self.tolerates_stalls:
            program = tolerating_stalls(program)
        # Tests expect a healthy node, however full the developer's disk is.
        host_percent = psutil.disk_usage(str(self.log.parent)).percent
        if self.root == _ROOT and host_percent >= VOLUME_WARN_PERCENT - 5:
            program = ignoring_volume_usage(program)
        command = [*self.run_by, fork_server.NODE_PYTHON, *program]
        # In a private namespace, listen on all addresses: some endpoints accept only local clients.
        http_address = "127.0.0.1" if self.address == "127.0.0.1" else "0.0.0.0"
        command += [f"-httpAddr={http_address}", f"-httpPort={self.port}"]
        command += [f"-bindAddr={self.bind_address}", f"-bindPort={self.bind_port}"]
        command += [f"-diskStoragePath={self.directory}"]
        kept = {k: v for k, v in os.environ.items() if not k.startswith("SPRAWL_")}
        if file_system_of(self.directory) in MEMORY_TYPES:
            kept["SPRAWL_ASSUME_DURABLE_DISK"] = "true"
        kept |= self.settings
        kept |= {"SPRAWL_HEALTH_PORT": str(self._health_port), "PLANTED_BUG": self._planted}
        kept["PYTHONPATH"] = str(self.root)
        with self.log.open("ab") as stderr:
            if self._can_be_forked(kept):
                self._process = fork_server.start(command, kept, cwd=self.root, stderr=stderr)
            else:
                self._process = subprocess.Popen(
                    command, cwd=self.root, env=kept, stdout=subprocess.DEVNULL, stderr=stderr
                )
        return self._process

    def _can_be_forked(self, env: Mapping[str, str]) -> bool:
        # A planted bug may replace a name before other modules import it.
        is_plain = self.root == _ROOT and not self.run_by and not self._planted
        return self.may_fork and is_plain and fork_server.supports(env)

    def is_ready(self) -> bool:
        """Whether ``/ready`` is 200 now."""
        assert self.is_running(), self.log.read_text()
        try:
            return httpx.get(f"{self.url}/ready", timeout=10).status_code == 200
        except httpx.TransportError:
            return False

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process."""
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(READY_S)

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(READY_S)

    def wait(self, timeout_s: float) -> int:
        """Wait for the process to exit and return its status."""
        assert self._process is not None
        return self._process.wait(timeout_s)

    def close(self) -> None:
        """Kill the node if it is running and remove its files outside the data directory."""
        if self.is_running():
            self.kill()
        for table in self._tables:
            table.unlink(missing_ok=True)
        output = self.log.read_text(errors="replace") if self.log.is_file() else ""
        if not self._planted and (panic := _PANIC.search(output)):
            panics.append(f"{self.log}: {panic[0]}")

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
