"""Fakes of the components that a node starts and stops."""

import asyncio
import json
import socket
from collections.abc import Mapping, Sequence

from sprawl.cluster.balance import MoveRecord
from sprawl.cluster.load import Load
from sprawl.errors import StartError
from sprawl.node.components import Components
from sprawl.node.data.directory import Directory
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Settings
from tests.support.storage.local import new_engine


class FakeServer:
    """Responds to every request with the node's status, then closes the connection."""

    def __init__(self, view: LiveView, events: list[str]) -> None:
        self._view = view
        self._events = events
        self._servers: list[asyncio.Server] = []
        self.drain_s = 0.0

    async def start(
        self, http_sockets: Sequence[socket.socket], health_sockets: Sequence[socket.socket] = ()
    ) -> None:
        self._events.append("edge start")
        for listening in (*http_sockets, *health_sockets):
            self._servers.append(await asyncio.start_server(self._respond, sock=listening))

    async def stop(self, timeout_s: float) -> None:
        self._events.append(f"edge stop {timeout_s:g}")
        for server in self._servers:
            server.close()
        await asyncio.sleep(self.drain_s)

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        view = self._view
        fields = {
            "address": view.address,
            "http_port": view.http_port,
            "node_id": view.node_id,
            "bind_port": view.bind_port,
            "health_port": view.health_port,
            "state": view.state,
        }
        body = json.dumps(fields).encode() + b"\n"
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()
        writer.close()


class FakeCloud:
    """A cloud tier whose ``open`` waits for ``may_open``, then raises ``open_error`` if set."""

    def __init__(self, events: list[str]) -> None:
        self._events = events
        self.is_opening = asyncio.Event()
        self.may_open = asyncio.Event()
        self.is_running = asyncio.Event()
        self.open_error: StartError | None = None

    async def open(self) -> None:
        self.is_opening.set()
        await self.may_open.wait()
        if self.open_error is not None:
            raise self.open_error

    async def run(self) -> None:
        self.is_running.set()
        await asyncio.Event().wait()

    async def stop(self) -> None:
        self._events.append("cloud stop")


class FakeCluster:
    """A cluster service that records lifecycle calls."""

    def __init__(self, events: list[str]) -> None:
        self._events = events
        self.is_started = asyncio.Event()

    async def start(self) -> None:
        self._events.append("cluster start")
        self.is_started.set()

    async def leave(self) -> None:
        self._events.append("cluster leave")

    async def stop(self, *, leaves: bool) -> None:
        self._events.append(f"cluster stop {leaves}")

    @property
    def missing_quorum(self) -> str | None:
        return None

    @property
    def join_error(self) -> str:
        return ""

    async def topics(self) -> tuple[int, Sequence[str]]:
        return 0, ()

    async def loads(self) -> Mapping[str, Load]:
        return {}

    async def evict_memory(self) -> None:
        raise NotImplementedError

    async def leader_moves(self) -> list[MoveRecord]:
        return []


def fake_components(
    _settings: Settings, view: LiveView, _tasks: Tasks, _directory: Directory, **_options: object
) -> Components:
    """Build fake components whose events are discarded."""
    return Components(new_engine(0), FakeServer(view, []))
