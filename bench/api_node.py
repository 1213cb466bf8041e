"""A node on loopback with every listener and authentication."""

import http.client
import json
import shutil
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final

from bench.builds import current_build
from bench.job_cost.counters import process_cpu_s
from bench.peers.process import Launch, Server
from bench.peers.systems import sprawl_disk
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.ports import free_port

ACCEPTED: Final = range(200, 300)
TIMEOUT_S: Final = 60


class ApiNode:
    """Runs the node, and sends it HTTP requests with the admin's ``token``."""

    def __init__(self, folder: Path, binary: str | None = None) -> None:
        self._folder: Final = folder
        self._binary: Final = binary or current_build().binary
        self._stack: Final = ExitStack()
        self._numbers: Final = count()

    def start(self) -> None:
        """Replace the node with one that has an empty directory."""
        self.close()
        (folder := self._folder / self.unique_name()).mkdir()
        self._stack.callback(shutil.rmtree, folder)
        self.port, self.kafka_port, self.sqs_port = free_port(), free_port(), free_port()
        self.token = create_token(folder / "auth.conf", Principal("ops", admin=True))
        self._server = Server(self.launch_in(folder), folder, 0)
        self._stack.callback(self._server.kill)

    def launch_in(self, folder: Path) -> Launch:
        """Return the node's command and settings."""
        launch = sprawl_disk(self._binary, folder, self.port)
        settings = {
            "SPRAWL_AUTH_FILE": str(folder / "auth.conf"),
            "SPRAWL_KAFKA_PORT": str(self.kafka_port),
            "SPRAWL_SQS_PORT": str(self.sqs_port),
        }
        return replace(launch, env={**launch.env, **settings})

    def close(self) -> None:
        """Kill the node, and delete its directory."""
        self._stack.close()

    def cpu_s(self) -> float:
        """Return the CPU time of the node's threads so far."""
        return process_cpu_s(self._server.process.pid)

    def unique_name(self) -> str:
        """Return a name that no earlier call has returned."""
        return f"u{next(self._numbers)}"

    def call(
        self,
        method: str,
        path: str,
        document: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Send a request that must succeed, and return its JSON."""
        body = b"" if document is None else json.dumps(document).encode()
        status = self.send(method, path, body, headers)
        assert status in ACCEPTED, (method, path, status, self.response)
        return json.loads(self.response or "null")

    def send(
        self,
        method: str,
        path: str,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        port: int = 0,
    ) -> int:
        """Send an HTTP request, keep its body in ``response``, and return its status."""
        common = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        address = "127.0.0.1", port or self.port
        with closing(http.client.HTTPConnection(*address, timeout=TIMEOUT_S)) as connection:
            # The node may reject a request before it has read all of it.
            with suppress(ConnectionError):
                connection.request(method, path, body, common | dict(headers or {}))
            response = connection.getresponse()
            self.response = response.read()
            return response.status
