"""A restartable node process with fixed ports and a persistent directory.

``start`` waits for readiness or raises with the node's output. ``close`` leaves no process behind,
and only the process started here is ever signalled. ``program`` selects the product or a test
variant, and ``planted`` injects a bug from ``tests/faults/planted.py``.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import httpx

from sprawl.log.store.reader_table import TABLE_NAME
from tests.support.nodes.fork_server import Forked, ForkServer
from tests.support.ports import free_port

READY_S: Final = 60
_TABLES: Final = f"*/{TABLE_NAME}"
_ROOT: Final = Path(__file__).resolve().parents[3]
_PROGRAMS: Final = {
    "sprawl": ["-c", "from sprawl.cli.node import main; raise SystemExit(main())"],
    # Transfers slot leadership continuously.
    "transferring": ["-m", "tests.support.nodes.variants.transferring"],
    # Compacts keys in small steps, and can crash between them.
    "compacting": ["-m", "tests.support.nodes.variants.compacting"],
    # Each of three nodes leads a third of the slots.
    "spread": [
        "-c",
        "from tests.support.nodes.variants.transferring import spread; raise SystemExit(spread())",
    ],
    # As above, but steps down seconds after losing the bucket instead of a minute.
    "spread-fast-step-down": [
        "-c",
        (
            "from sprawl.cloud.connection import outage; outage.CLOUD_OUTAGE_POLL_S = outage.CLOUD_LOCAL_OUTAGE_S = 1; "
            "from tests.support.nodes.variants.transferring import spread; raise SystemExit(spread())"
        ),
    ],
    # Reassigns an offline node's replicas after two seconds instead of five minutes.
    "fast-reassign": [
        "-c",
        (
            "from sprawl import limits; limits.REPLICA_REPLACE_TICKS = 20; "
            "limits.REPLICA_STEP_TICKS = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Runs the janitor every second, even after a leader change. Released segments have no grace
    # period.
    "fast-janitor": [
        "-c",
        (
            "from sprawl.cloud.plan import planner; planner.JANITOR_INTERVAL_S = planner.JANITOR_LATE_S = 1; "
            "from sprawl.cloud.commit import grace_periods; grace_periods.RELEASED_GRACE_S = 0; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Transfers leadership continuously and runs the janitor every second.
    "transferring-fast-janitor": [
        "-c",
        (
            "from sprawl.cloud.plan import planner; planner.JANITOR_INTERVAL_S = planner.JANITOR_LATE_S = 1; "
            "from sprawl.cloud.commit import grace_periods; grace_periods.RELEASED_GRACE_S = 0; "
            "import runpy; runpy.run_module('tests.support.nodes.variants.transferring', run_name='__main__')"
        ),
    ],
    # Scrubs at startup instead of after a minute.
    "scrub-at-start": [
        "-c",
        (
            "from sprawl.log.recovery import scrub; scrub.SCRUB_START_S = 0; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Uses short object store timeouts, so that persistent faults are reported quickly. A long
    # worker timeout tolerates CPU starvation.
    "short-cloud-timeouts": [
        "-c",
        (
            "from sprawl import limits; from sprawl.cloud.upload import builder; "
            "from sprawl.cloud.plan import planner; from sprawl.cloud.connection import session; "
            "from sprawl.worker import host as worker; worker.WORKER_STUCK_S = 60; "
            "limits.COLD_TIMEOUT_S = builder.CLOUD_OBJECT_TIMEOUT_S = 3; limits.CLOUD_ACCESS_CHECK_TIMEOUT_S = 0.3; "
            "session.CLOUD_OPEN_TIMEOUT_S = planner.CLOUD_RETRY_S_MAX = planner.JANITOR_INTERVAL_S = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Waits long enough for an object store error to fail startup, even on a busy machine.
    "blocking-cloud-check": [
        "-c",
        (
            "from sprawl import limits; limits.CLOUD_REACH_TIMEOUT_S = limits.CLOUD_ACCESS_CHECK_TIMEOUT_S = 60; "
            "limits.CLOUD_OPEN_TIMEOUT_S = 60; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Starts serving before the object store responds, and waits an hour for it.
    "long-cloud-timeouts": [
        "-c",
        (
            "from sprawl import limits; from sprawl.cloud.connection import session; "
            "limits.COLD_TIMEOUT_S = session.CLOUD_OPEN_TIMEOUT_S = 3600; limits.CLOUD_ACCESS_CHECK_TIMEOUT_S = 0.3; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # The wall clock is a day ahead.
    "ahead": [
        "-c",
        (
            "import time; from sprawl.clock import SystemClock; "
            "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # As above, but does not step down because of the skew.
    "ahead-without-step-down": [
        "-c",
        (
            "import time; from sprawl.clock import SystemClock; "
            "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000); "
            "from sprawl.cluster.membership import peer_monitor; peer_monitor.CLOCK_STEP_S_MAX = 1e9; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Drops outgoing gossip once it knows two peers.
    "muted": [
        "-c",
        (
            "from sprawl.cluster.gossip import Gossip; write = Gossip._write; "
            "Gossip._write = lambda self, *what: len(self.members()) > 2 or write(self, *what); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Ignores the first request to step down, as if a transfer were in progress.
    "hesitant": [
        "-c",
        (
            "from sprawl.cluster.replication.leadership.policy import Leadership as R; leave = R.step_down; "
            "R.step_down = lambda _: setattr(R, 'step_down', leave) or True; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Holds back replication acks, or rejects the link to one peer.
    "impaired": [str(_ROOT / "tests/support/nodes/variants/impaired.py")],
    # Applies one Raft entry per tick.
    "slow-replay": ["-m", "tests.support.nodes.variants.slow_replay"],
    # Crashes while resyncing from a stale disk.
    "resync-crash": ["-m", "tests.support.nodes.variants.resync_crash"],
    # Warns about missing peers after one second instead of thirty.
    "lonely": [
        "-c",
        (
            "from sprawl.cluster.membership.joining import discovery; discovery._NO_PEERS_WARNING_S = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Uses an unsupported peer protocol version.
    "later": [
        "-c",
        (
            "from sprawl.cluster.links.hello import Hello; "
            "Hello.__init__.__defaults__ = (False, (5, 5), 8); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Delays, drops, duplicates and reorders gossip.
    "lossy-gossip": ["-m", "tests.support.nodes.variants.lossy_gossip"],
    # Crashes after an upload's manifest records are durable, before applying them.
    "half-recorded": ["-m", "tests.support.nodes.variants.half_recorded"],
    # Leaves every upload but the first uncommitted.
    "stalled-commit": ["-m", "tests.support.nodes.variants.stalled_commit"],
    # Write and open the frozen data in tests/compat.
    "release": [str(_ROOT / "tests/compat/release_node.py")],
    # The "compacting" variant under the name that it has in the source tree of 0.2.0.
    "release-compacting": ["-m", "tests.cluster.compacting_node"],
    "isolated": ["-m", "tests.compat.isolated_node"],
    "planted": ["-m", "tests.faults.planted_node"],
    "model": ["-m", "tests.faults.model_node"],
}
# These programs' patches still work when the modules are already imported.
_FORKED: Final = {"sprawl", "fast-reassign", "fast-janitor", "scrub-at-start"}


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
        # Fork server to use where possible. With None, each start runs a new interpreter.
        self.fork_server: ForkServer | None = None
        self._planted = planted
        self.bind_port: Final = bind_port or free_port()
        self._health_port = free_port()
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
            try:
                # Creating a client per attempt would add 10% to the startup time.
                socket.create_connection((self.address, self.port), timeout=10).close()
                if httpx.get(f"{self.url}{path}", timeout=10).status_code == 200:
                    self.ready_s = time.monotonic() - begin
                    links = self.directory.glob(_TABLES)
                    self._tables |= {link.readlink() for link in links if link.is_symlink()}
                    return
            except (OSError, httpx.TransportError):
                # Not listening yet. The loop also checks for process exit.
                time.sleep(0.02)
        status = process.poll()
        self.kill()
        raise StartFailed(status, self.log.read_bytes()[began:].decode("utf-8", "replace"))

    def spawn(self) -> subprocess.Popen[bytes] | Forked:
        """Start the node without waiting."""
        assert not self.is_running()
        command = [*self.run_by, sys.executable, *_PROGRAMS[self.program]]
        # In a private namespace, listen on all addresses: some endpoints accept only local clients.
        http_address = "127.0.0.1" if self.address == "127.0.0.1" else "0.0.0.0"
        command += [f"-httpAddr={http_address}", f"-httpPort={self.port}"]
        command += [f"-bindAddr={self.bind_address}", f"-bindPort={self.bind_port}"]
        command += [f"-diskStoragePath={self.directory}"]
        kept = {k: v for k, v in os.environ.items() if not k.startswith("SPRAWL_")}
        kept |= self.settings
        kept |= {"SPRAWL_HEALTH_PORT": str(self._health_port), "PLANTED_BUG": self._planted}
        kept["PYTHONPATH"] = str(self.root)
        with self.log.open("ab") as stderr:
            if self.fork_server is not None and self._can_be_forked():
                self._process = self.fork_server.start(command, kept, stderr)
            else:
                self._process = subprocess.Popen(
                    command, cwd=self.root, env=kept, stdout=subprocess.DEVNULL, stderr=stderr
                )
        return self._process

    def _can_be_forked(self) -> bool:
        # Other variables may affect the loader or interpreter. macOS libraries are not fork-safe.
        is_plain = (
            all(name.startswith(("SPRAWL_", "MINIO_")) for name in self.settings)
            and not self.run_by
        )
        is_ours = self.program in _FORKED and self.root == _ROOT
        return is_plain and is_ours and sys.platform == "linux"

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

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
