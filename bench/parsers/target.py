"""The node under test, and the cases that are sent to it."""

import http.client
import json
import shutil
import sys
import time
from collections.abc import Callable, Container, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.peers.process import Server
from bench.peers.systems import ROOT, sprawl_disk
from sprawl.limits import PARTITIONS_MAX
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.ports import free_port
from tests.support.security.issuer import Issuer

ACCEPTED: Final = range(200, 300)
REJECTED: Final = range(400, 500)
# For generated input whose validity depends on rules that its schema does not have.
EITHER: Final = (*ACCEPTED, *REJECTED)
# The status of a request after which the node closed the connection without a response.
CLOSED: Final = 0
# The status of a case that timed out or raised an exception.
FAILED: Final = -1
TIMEOUT_S: Final = 60
SAMPLE_RATIO: Final = 8
# Work that follows a response within this time counts for its request.
_SETTLE_S: Final = 0.03


class Case(NamedTuple):
    """One request. ``send`` builds it, sends it and returns its status.

    A slow case has ``send_sample``, which sends it with one in ``SAMPLE_RATIO`` of its items.
    """

    name: str
    send: Callable[[Target], int]
    expected: Container[int]
    send_sample: Callable[[Target], int] | None = None


class Target:
    """A node on loopback with every listener, authentication, and a timer on its event loop.

    It has the topic and subscription ``t``, and the topic ``wide`` with the most partitions.
    """

    def __init__(self, folder: Path) -> None:
        self._folder: Final = folder
        self._stack: Final = ExitStack()
        self._numbers: Final = count()
        self.issuer: Final = Issuer()

    def start(self) -> None:
        """Replace the node with one that has an empty directory."""
        self.close()
        (folder := self._folder / self.unique_name()).mkdir()
        self._stack.callback(shutil.rmtree, folder)
        self.port, self.kafka_port, self.sqs_port = free_port(), free_port(), free_port()
        self.token = create_token(folder / "auth.conf", Principal("ops", admin=True))
        self.guest_token = create_token(folder / "auth.conf", Principal("guest", read=("other",)))
        self._stalls = folder / "stalls"
        (folder / "jwks.json").write_bytes(self.issuer.jwks())
        launch = sprawl_disk(sys.executable, folder, self.port)
        env = {
            **launch.env,
            "SPRAWL_AUTH_FILE": str(folder / "auth.conf"),
            "SPRAWL_JWT_ISSUER": self.issuer.url,
            "SPRAWL_JWT_AUDIENCE": "sprawl",
            "SPRAWL_JWT_JWKS": str(folder / "jwks.json"),
            "SPRAWL_KAFKA_PORT": str(self.kafka_port),
            "SPRAWL_SQS_PORT": str(self.sqs_port),
            "STALLS_FILE": str(self._stalls),
            "STALLS_ALL_THREADS": "1",
            "PYTHONPATH": str(ROOT),
        }
        command = [sys.executable, "-m", "bench.timed_node", *launch.command[1:]]
        self._stack.callback(Server(replace(launch, command=command, env=env), folder, 0).kill)
        self.prepare()

    def close(self) -> None:
        """Kill the node, and delete its directory."""
        self._stack.close()

    def prepare(self) -> None:
        """Create what the cases refer to, which an earlier case may have deleted."""
        self.call("PUT", "/v1/topics/t", {})
        wide = self.call("PUT", "/v1/topics/wide", {"partitions": PARTITIONS_MAX})
        self.wide_topic_id: str = wide["topic_id"]
        self.call("PUT", "/v1/subscriptions/t", {"topics": ["t"], "history": True})

    def unique_name(self) -> str:
        """Return a name that no earlier call has returned."""
        return f"u{next(self._numbers)}"

    def call(self, method: str, path: str, document: object = None) -> Any:
        """Send a request that must succeed, and return its JSON."""
        body = b"" if document is None else json.dumps(document).encode()
        status = self.send(method, path, body)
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

    def measure(self, case: Case) -> tuple[int, float]:
        """Send a case. Return its status, and the longest stall in seconds of CPU time."""
        self.response = b""
        self._stalls.write_text("")
        try:
            status = CLOSED
            with suppress(ConnectionError):
                status = case.send(self)
            response = self.response
            time.sleep(_SETTLE_S)
            # The timer has run, and recorded the last stall, between these two responses.
            for _ in range(2):
                self.send("GET", "/status")
        except Exception as error:  # noqa: BLE001 # reported, and the other cases still run
            status, response = FAILED, repr(error).encode()
        self.response = response
        return status, max(map(float, self._stalls.read_text().split()), default=0) / 1000
