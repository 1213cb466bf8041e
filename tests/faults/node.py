"""A node that is killed and started again: its own process, fixed ports, a directory that stays.

In: a directory, settings for its environment. Out: a ``NodeProcess``. Invariants: ``start`` returns when the
node is ready or raises with what it wrote; ``close`` leaves no process; only the process that was
started here is ever signalled. ``program`` is the product, or one of the files here that stand for
it; with ``planted`` the node has one of the defects of ``planted.py``.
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

from sprawl.log.readers import TABLE_NAME
from tests.faults.nursery import Forked, Nursery
from tests.ports import free_port

READY_S: Final = 60
_TABLES: Final = f"*/{TABLE_NAME}"
_ROOT: Final = Path(__file__).resolve().parents[2]
_PROGRAMS: Final = {
    "sprawl": ["-c", "from sprawl.cli.node import main; raise SystemExit(main())"],
    # Slots change their leaders all the time.
    "restless": ["-m", "tests.cluster.apart"],
    # Each of three nodes leads a third of them.
    "spread": ["-c", "from tests.cluster.apart import spread; raise SystemExit(spread())"],
    # The same, and without contact to the bucket it gives them away after seconds, not after a minute.
    "spread and yielding": [
        "-c",
        (
            "from sprawl.log.cloud import outage; outage.CLOUD_ALONE_ASK_S = outage.CLOUD_ALONE_S = 1; "
            "from tests.cluster.apart import spread; raise SystemExit(spread())"
        ),
    ],
    # Who is away for two seconds, not for a minute, gives its places to others.
    "impatient": [
        "-c",
        (
            "from sprawl import limits; limits.REPLICA_GONE_TICKS = 20; "
            "limits.REPLICA_STEP_TICKS = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # It sheds only once an upgrade is finished, gets back only what it moves to the cloud, and drops at once what is there.
    "reluctant": [
        "-c",
        (
            "import asyncio; from sprawl.cluster.replication import driver; from sprawl import limits; from sprawl.log.pruning import pruner; "
            "driver.FEATURE_SHEDDING = driver.FEATURE_HOLDERS; limits.REPLICA_STEP_TICKS = 1; "
            "from sprawl.log.cloud import window_tracker; window_tracker.COVERED_KEPT_S = 0; "
            "pruner.Pruner._backfill_retained = lambda *_: asyncio.sleep(0); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # The janitor comes every second, not every hour, and not minutes after another node led.
    # Released segments have no grace period.
    "brisk": [
        "-c",
        (
            "from sprawl.log.cloud import mover; mover.JANITOR_INTERVAL_S = mover.JANITOR_LATE_S = 1; "
            "from sprawl.log.cloud import grace; grace.RELEASED_GRACE_S = 0; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Both: slots change their leaders, and the janitor comes every second.
    "roaming": [
        "-c",
        (
            "from sprawl.log.cloud import mover; mover.JANITOR_INTERVAL_S = mover.JANITOR_LATE_S = 1; "
            "from sprawl.log.cloud import grace; grace.RELEASED_GRACE_S = 0; "
            "import runpy; runpy.run_module('tests.cluster.apart', run_name='__main__')"
        ),
    ],
    # Looks for damage as soon as it has started, not after a minute.
    "wary": [
        "-c",
        (
            "from sprawl.log import scrub; scrub.SCRUB_START_S = 0; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Gives a call to the object store up after seconds, so that a fault that stays is soon told; a
    # worker that is starved, not stuck, lives on.
    "hasty": [
        "-c",
        (
            "from sprawl import limits; from sprawl.log.cloud import builder, mover, session; "
            "from sprawl.worker import host as worker; worker.WORKER_STUCK_S = 60; "
            "limits.COLD_TIMEOUT_S = builder.CLOUD_OBJECT_TIMEOUT_S = 3; limits.CLOUD_LOOK_TIMEOUT_S = 0.3; "
            "session.CLOUD_OPEN_TIMEOUT_S = mover.CLOUD_RETRY_S_MAX = mover.JANITOR_INTERVAL_S = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Lets the object store refuse a start early, however busy the machine is.
    "asking": [
        "-c",
        (
            "from sprawl import limits; limits.CLOUD_REACH_TIMEOUT_S = limits.CLOUD_LOOK_TIMEOUT_S = 60; "
            "limits.CLOUD_OPEN_TIMEOUT_S = 60; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Begins to serve without a word of the object store, and waits an hour for it.
    "patient": [
        "-c",
        (
            "from sprawl import limits; from sprawl.log.cloud import session; "
            "limits.COLD_TIMEOUT_S = session.CLOUD_OPEN_TIMEOUT_S = 3600; limits.CLOUD_LOOK_TIMEOUT_S = 0.3; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Its machine's wall clock is a day ahead.
    "ahead": [
        "-c",
        (
            "import time; from sprawl.clock import SystemClock; "
            "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # The same, and it leads all the same.
    "ahead and sure": [
        "-c",
        (
            "import time; from sprawl.clock import SystemClock; "
            "SystemClock.now_ns = staticmethod(lambda: time.time_ns() + 86_400_000_000_000); "
            "from sprawl.cluster.membership import peer_monitor; peer_monitor.CLOCK_STEP_S_MAX = 1e9; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # What it says by gossip is lost, once it knows two others.
    "muted": [
        "-c",
        (
            "from sprawl.cluster.gossip import Gossip; write = Gossip._write; "
            "Gossip._write = lambda self, *what: len(self.members()) > 2 or write(self, *what); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # The first time that it shall give up what it leads it does not, as while a move is under way.
    "hesitant": [
        "-c",
        (
            "from sprawl.cluster.replication.leadership import Leadership as R; leave = R.step_down; "
            "R.step_down = lambda _: setattr(R, 'step_down', leave) or True; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Learns one by one what was agreed on before it came.
    "plodding": ["-m", "tests.cluster.plodding"],
    # Is killed on its way back from an old disk.
    "stumbling": ["-m", "tests.cluster.stumbling"],
    # Says after a moment, not after half a minute, that it has found nobody.
    "lonely": [
        "-c",
        (
            "from sprawl.cluster.membership import discovery; discovery._NO_PEERS_WARNING_S = 1; "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # Speaks to other nodes in a version that this one does not know.
    "later": [
        "-c",
        (
            "from sprawl.cluster.links.hello import Hello; "
            "Hello.__init__.__defaults__ = (False, (4, 4), 8); "
            "from sprawl.cli.node import main; raise SystemExit(main())"
        ),
    ],
    # The version before, and the next one.
    "former": ["-c", "from tests.faults.versions import former; raise SystemExit(former())"],
    "following": [
        "-c",
        "from tests.faults.versions import following; raise SystemExit(following())",
    ],
    # Its gossip is late, lost, sent twice and out of order.
    "muddled": ["-m", "tests.faults.muddled_node"],
    # Dies when the manifest records of a move are durable and nothing that follows from them is.
    "half-recorded": ["-m", "tests.faults.half_recorded"],
    # Write and open the frozen data in tests/compat.
    "release": [str(_ROOT / "tests/compat/release_node.py")],
    "isolated": ["-m", "tests.compat.isolated_node"],
    "planted": ["-m", "tests.faults.planted_node"],
    "model": ["-m", "tests.faults.model_node"],
}
# What these change may have been imported before.
_FORKED: Final = {"sprawl", "impatient", "brisk", "wary"}


class StartFailed(Exception):
    """The node ended before it was ready; ``status`` is its exit status, ``text`` what it wrote."""

    def __init__(self, status: int | None, text: str) -> None:
        super().__init__(f"exit status {status}: {text[-2_000:]}")
        self.status = status
        self.text = text


class NodeProcess:
    """One node over its lives; use it as a context manager."""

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
        # Of the next start.
        self.settings: Final = dict(settings or {})
        # In histories.
        self.name: Final = self.settings.get("SPRAWL_NODE_ID", "node")
        self.address: Final = address
        # Of the next start, too: where others connect to, the program, and the sources that it runs.
        self.bind_address = address
        self.program = program
        self.root = _ROOT
        # The command that runs the next start, if it is not run as it is.
        self.run_by: Sequence[str] = ()
        # Where it is forked, if it can be; None: each start is that of a new interpreter.
        self.nursery: Nursery | None = None
        self._planted = planted
        self.bind_port: Final = bind_port or free_port()
        self._health_port = free_port()
        self._process: subprocess.Popen[bytes] | Forked | None = None
        self.ready_s: float = 0
        # What its lives had in the machine's memory: a killed one leaves that to the next start.
        self._tables: set[Path] = set()

    @property
    def pid(self) -> int:
        """The process that runs now."""
        assert self._process is not None
        return self._process.pid

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.port}"

    @property
    def node_id(self) -> str:
        """Of the next start; ``name`` stays, whoever is at its address."""
        return self.settings.get("SPRAWL_NODE_ID", self.name)

    def is_running(self) -> bool:
        """True from ``start`` until the process has ended."""
        return self._process is not None and self._process.poll() is None

    def start(self, path: str = "/ready") -> None:
        """Starts it; raises StartFailed when it ends, or ``path`` is not 200 within ``READY_S``."""
        began = self.log.stat().st_size if self.log.exists() else 0
        begin = time.monotonic()
        process = self.spawn()
        while time.monotonic() < begin + READY_S:
            if process.poll() is not None:
                break
            try:
                # A client for each try would take a tenth of what the start does.
                socket.create_connection((self.address, self.port), timeout=10).close()
                if httpx.get(f"{self.url}{path}", timeout=10).status_code == 200:
                    self.ready_s = time.monotonic() - begin
                    links = self.directory.glob(_TABLES)
                    self._tables |= {link.readlink() for link in links if link.is_symlink()}
                    return
            except (OSError, httpx.TransportError):
                # Not listening yet; the process is watched, so this ends.
                time.sleep(0.02)
        status = process.poll()
        self.kill()
        raise StartFailed(status, self.log.read_bytes()[began:].decode("utf-8", "replace"))

    def spawn(self) -> subprocess.Popen[bytes] | Forked:
        """Starts it and does not wait."""
        assert not self.is_running()
        command = [*self.run_by, sys.executable, *_PROGRAMS[self.program]]
        # In a network of its own all of it is its own, and some answers are for its own host only.
        http_address = "127.0.0.1" if self.address == "127.0.0.1" else "0.0.0.0"
        command += [f"-httpAddr={http_address}", f"-httpPort={self.port}"]
        command += [f"-bindAddr={self.bind_address}", f"-bindPort={self.bind_port}"]
        command += [f"-diskStoragePath={self.directory}"]
        kept = {k: v for k, v in os.environ.items() if not k.startswith("SPRAWL_")}
        kept |= self.settings
        kept |= {"SPRAWL_HEALTH_PORT": str(self._health_port), "PLANTED_BUG": self._planted}
        kept["PYTHONPATH"] = str(self.root)
        with self.log.open("ab") as stderr:
            if self.nursery is not None and self._can_be_forked():
                self._process = self.nursery.start(command, kept, stderr)
            else:
                self._process = subprocess.Popen(
                    command, cwd=self.root, env=kept, stdout=subprocess.DEVNULL, stderr=stderr
                )
        return self._process

    def _can_be_forked(self) -> bool:
        # Other variables may be for the loader or the interpreter; the libraries of macOS do not outlive a fork.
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
        """Sends it to the process."""
        assert self._process is not None
        self._process.send_signal(number)

    def kill(self) -> None:
        """SIGKILL; the process is gone on return."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(READY_S)

    def stop(self) -> int:
        """SIGTERM, and its exit status."""
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(READY_S)

    def wait(self, timeout_s: float) -> int:
        """Its exit status, when it ends by itself within the time."""
        assert self._process is not None
        return self._process.wait(timeout_s)

    def close(self) -> None:
        """Ends it, if it runs, and removes what it left outside of its directory."""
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
