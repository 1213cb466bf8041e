"""The node under test, and the cases that are sent to it."""

import sys
import time
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from bench.api_node import ACCEPTED, ApiNode
from bench.peers.process import Launch
from bench.peers.systems import ROOT
from sprawl.limits import PARTITIONS_MAX
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.security.issuer import Issuer

REJECTED: Final = range(400, 500)
# For generated input whose validity depends on rules that its schema does not have.
EITHER: Final = (*ACCEPTED, *REJECTED)
# The status of a request after which the node closed the connection without a response.
CLOSED: Final = 0
# The status of a case that timed out or raised an exception.
FAILED: Final = -1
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


class Target(ApiNode):
    """A node that also accepts JWTs, and has a timer on its event loop.

    It has the topic and subscription ``t``, and the topic ``wide`` with the most partitions.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, sys.executable)
        self.issuer: Final = Issuer()

    def start(self) -> None:
        super().start()
        self.prepare()

    def launch_in(self, folder: Path) -> Launch:
        self.guest_token = create_token(folder / "auth.conf", Principal("guest", read=("other",)))
        self._stalls = folder / "stalls"
        (folder / "jwks.json").write_bytes(self.issuer.jwks())
        launch = super().launch_in(folder)
        env = {
            **launch.env,
            "SPRAWL_JWT_ISSUER": self.issuer.url,
            "SPRAWL_JWT_AUDIENCE": "sprawl",
            "SPRAWL_JWT_JWKS": str(folder / "jwks.json"),
            "STALLS_FILE": str(self._stalls),
            "STALLS_ALL_THREADS": "1",
            "PYTHONPATH": str(ROOT),
        }
        command = [sys.executable, "-m", "bench.timed_node", *launch.command[1:]]
        return replace(launch, command=command, env=env)

    def prepare(self) -> None:
        """Create what the cases refer to, which an earlier case may have deleted."""
        self.call("PUT", "/v1/topics/t", {})
        wide = self.call("PUT", "/v1/topics/wide", {"partitions": PARTITIONS_MAX})
        self.wide_topic_id: str = wide["topic_id"]
        self.call("PUT", "/v1/subscriptions/t", {"topics": ["t"], "history": True})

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
