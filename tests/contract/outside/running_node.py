"""Start, inspect and stop a ``sprawl`` process on dedicated ports.

``start`` returns once ``/health`` responds, and ``close`` leaves no process running. Every wait
polls a condition and has a deadline.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

from tests.support.polling import until
from tests.support.ports import free_ports

START_S_MAX: Final = 60
"""Startup timeout, with a margin for a busy machine."""


class RunningNode:
    """A node process. Its data directory can be reused by a later node."""

    def __init__(self, directory: Path, *flags: str, **environment: str) -> None:
        self.directory = directory
        self._flags = flags
        self._environment = environment
        self.log_path = directory / "node.log"

    def start(self) -> RunningNode:
        """Start the process on free ports and wait until it responds."""
        self.bind_port, self.port, self.health_port = free_ports(3)
        kept = {k: v for k, v in os.environ.items() if not k.startswith("SPRAWL_")}
        path = os.pathsep.join(p for p in sys.path if p)
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "sprawl.cli.node",
                    "-bindAddr=127.0.0.1",
                    "-httpAddr=127.0.0.1",
                    f"-bindPort={self.bind_port}",
                    f"-httpPort={self.port}",
                    f"-healthPort={self.health_port}",
                    *self._flags,
                ],
                cwd=self.directory,
                env=kept | {"PYTHONPATH": path} | self._environment,
                stdout=subprocess.DEVNULL,
                stderr=log,
            )
        try:
            until(self._responds, "/health responds", timeout_s=START_S_MAX)
        except BaseException:
            self.close()
            raise
        return self

    def _responds(self) -> bool:
        assert self.process.poll() is None, f"the node exited during startup: {self.log}"
        try:
            self.get("/health")
        except OSError:
            return False
        return True

    @property
    def log(self) -> str:
        """Return the node's standard error so far."""
        return self.log_path.read_text(errors="replace")

    @property
    def url(self) -> str:
        """Return the base URL of the HTTP port."""
        return f"http://127.0.0.1:{self.port}"

    @property
    def rss_bytes(self) -> int:
        """Return resident memory, excluding file-backed pages that the kernel can reclaim."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        own = [
            line.split()
            for line in status.splitlines()
            if line.startswith(("RssAnon:", "RssShmem:"))
        ]
        assert len(own) == 2, "no RssAnon: the process is gone"
        return sum(int(fields[1]) for fields in own) * 1024

    def get(self, path: str) -> Any:
        """Send a GET to the HTTP port and return the JSON response."""
        with urlopen(self.url + path, timeout=60) as response:
            return json.load(response)

    def post(self, path: str, body: bytes, content_type: str = "text/plain") -> Any:
        """Send a POST to the HTTP port and return the JSON response."""
        request = Request(self.url + path, body, {"Content-Type": content_type})
        with urlopen(request, timeout=60) as response:
            return json.load(response)

    def fill(self, topic: str, count: int, payload: str = "x") -> None:
        """Publish ``count`` messages, each containing ``payload`` and its index."""
        for first in range(0, count, 5_000):
            numbers = range(first, min(first + 5_000, count))
            messages = [{"payload": f"{payload}{n}"} for n in numbers]
            body = json.dumps({"messages": messages}).encode()
            response = self.post(
                f"/v1/topics/{topic}/messages", body, "application/vnd.sprawl.messages+json"
            )
            rejected = [result for result in response["results"] if "offset" not in result]
            assert not rejected, rejected[0]

    def stored(self) -> int:
        """Return the number of messages stored since startup."""
        stored: int = self.get("/metrics")["store"]["messages_stored"]
        return stored

    def stop(self, timeout_s: float = 60) -> int:
        """Send SIGTERM and return the exit status. Fail after ``timeout_s``."""
        self.process.send_signal(signal.SIGTERM)
        until(lambda: self.process.poll() is not None, "exit after SIGTERM", timeout_s=timeout_s)
        return self.process.wait()

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Terminate the process if it is still running."""
        if self.process.poll() is None:
            self.kill()
