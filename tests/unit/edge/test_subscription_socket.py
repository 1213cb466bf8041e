"""Batching, durability and responses of commands on a subscription WebSocket."""

import asyncio
import json
from typing import Any, Final

import pytest
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.uri import parse_uri

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.operations.requests.subscriptions import WorkerIdentity
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.edge.streams import subscription_socket
from sprawl.edge.streams.subscription_socket import SubscriptionSocket
from sprawl.edge.transport.websocket import WebSocket
from sprawl.limits import SLOTS_COUNT
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.fakes.plain_node import PlainConnection, PlainRequest, PlainWatcher, spawn

WAIT_S: Final = 60


class Session:
    """A consumer of the subscription ``work``. Its acks wait for commit sequence ``mark``."""

    def __init__(self) -> None:
        self.desk = DeliveryHarness()
        self.desk.put("work", order="none")
        self.mark = 0
        self.disk = PlainWatcher()
        waits = DiskWaits()
        waits.attach(self.disk)
        self.connection = PlainConnection()
        application = SubscriptionSocket(
            Pulls(self.desk.all, waits, lambda: self.mark),
            Acks(self.desk.all, waits, lambda: self.mark),
            "work",
            WorkerIdentity(b"", "127.0.0.1"),
            spawn=spawn,
        )
        self.socket = WebSocket(self.connection, application)
        self.client = ClientProtocol(parse_uri("ws://localhost/x"))
        self.client.send_request(self.client.connect())
        lines = b"".join(self.client.data_to_send()).decode().split("\r\n")[1:-2]
        headers = [
            (name.lower().encode(), value.strip().encode())
            for name, value in (line.split(":", 1) for line in lines)
        ]
        self.socket.open(self.socket.handshake(PlainRequest(headers=headers)))
        self.read()
        self._received: list[Any] = []

    def send(self, *commands: object) -> None:
        """Send the commands in one write."""
        for command in commands:
            self.client.send_text(json.dumps(command).encode())
        self.socket.feed(b"".join(self.client.data_to_send()))

    async def receive(self, count: int) -> list[Any]:
        """Wait for exactly ``count`` messages and return them."""
        async with asyncio.timeout(WAIT_S):
            while len(self._received) < count:
                await asyncio.sleep(0)
                self._received += self.read()
        assert len(self._received) == count, self._received
        received, self._received = self._received, []
        return received

    def read(self) -> list[Any]:
        """Return the messages received since the last call."""
        data = bytes(self.connection.written)
        self.connection.written.clear()
        if data:
            self.client.receive_data(data)
        frames = [event for event in self.client.events_received() if isinstance(event, Frame)]
        return [json.loads(bytes(frame.data)) for frame in frames if frame.opcode is Opcode.TEXT]

    async def take(self, count: int) -> list[str]:
        """Publish and receive ``count`` messages, and return their ack ids."""
        self.desk.publish("jobs", *({"payload": f"{number}"} for number in range(count)))
        self.send({"credit": {"messages": count}})
        return [message["ack_id"] for message in await self.receive(count)]

    async def syncs(self) -> list[int]:
        """Wait until a sync is pending, and return the awaited commit sequences."""
        async with asyncio.timeout(WAIT_S):
            while not self.disk.unsynced:
                await asyncio.sleep(0)
        return [mark for mark, _ in self.disk.unsynced]


def _ack(ack_id: str) -> object:
    return {"ack": {"ack_ids": [ack_id]}}


async def test_acks_that_come_during_a_sync_share_the_next_one() -> None:
    session = Session()
    first, second, third = await session.take(3)
    session.mark = 1
    session.send(_ack(first))
    assert await session.syncs() == [1]
    session.send(_ack(second), {"ack": {}}, {"nack": {"ack_ids": [third]}}, _ack(first))
    session.mark = 2
    session.disk.sync(1)
    assert await session.receive(1) == [{"results": ["ok"]}]
    assert await session.syncs() == [2]
    session.disk.sync(2)
    settled, wrong, rejected, late = await session.receive(4)
    assert [settled, rejected, late] == [{"results": [word]} for word in ("ok", "ok", "stale")]
    assert wrong["problem"]["location"] == "/ack/ack_ids"
    assert not session.disk.unsynced


async def test_failed_sync_is_reported_to_each_command() -> None:
    session = Session()
    ids = await session.take(2)
    session.mark = 1
    session.send(_ack(ids[0]), {"surprise": 1}, _ack(ids[1]))
    assert await session.syncs() == [1]
    ((_, lose),) = session.disk.unsynced
    lose(False)
    codes = [response["problem"]["code"] for response in await session.receive(3)]
    assert codes == ["leader_lost", "invalid_member", "leader_lost"]


@pytest.mark.parametrize(
    ("bound", "value"), [("COMMANDS_AT_ONCE_MAX", 2), ("COMMANDS_AT_ONCE_BYTES_MAX", 150)]
)
async def test_commands_per_sync_are_limited(
    monkeypatch: pytest.MonkeyPatch, bound: str, value: int
) -> None:
    monkeypatch.setattr(subscription_socket, bound, value)
    session = Session()
    ids = await session.take(3)
    session.mark = 1
    session.send(*map(_ack, ids))
    for count in (2, 1):
        assert await session.syncs() == [1]
        session.disk.sync(1)
        assert await session.receive(count) == [{"results": ["ok"]}] * count


async def test_reading_pauses_while_the_command_queue_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subscription_socket, "PENDING_INPUT_BYTES_MAX", 150)
    session = Session()
    ids = await session.take(4)
    session.mark = 1
    session.send(_ack(ids[0]))
    assert await session.syncs() == [1]
    session.send(_ack(ids[1]))
    assert not session.connection.is_backpressured
    session.send(*map(_ack, ids[2:]))
    assert session.connection.is_backpressured
    session.disk.sync(1)
    assert await session.receive(1) == [{"results": ["ok"]}]
    assert await session.syncs() == [1]
    assert not session.connection.is_backpressured
    session.disk.sync(1)
    assert await session.receive(3) == [{"results": ["ok"]}] * 3


async def test_losing_the_slot_closes_with_service_restart() -> None:
    session = Session()
    session.desk.all.loader.unload(range(SLOTS_COUNT))
    async with asyncio.timeout(WAIT_S):
        while session.client.close_rcvd is None:
            await asyncio.sleep(0)
            session.read()
    assert session.client.close_rcvd.code == 1012
    assert session.client.close_rcvd.reason.startswith("the leader for this subscription")
