"""The settings of the worker command, and the messages between the supervisor and a process."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, Self

import msgspec


class Settings(msgspec.Struct, frozen=True):
    """The command's arguments. Its ``--help`` describes them."""

    application: str
    queues: list[str] | None
    processes: int
    concurrency: int
    max_memory: int | None
    max_tasks: int | None
    drain_timeout: float
    replace_timeout: float
    blocked_timeout: float
    health: tuple[str, int] | None
    reload: bool
    log_level: str


class Drain(msgspec.Struct, tag=True):
    """To a process: stop pulling, and exit once the running tasks have finished."""


class Interrupt(msgspec.Struct, tag=True):
    """To a process: stop the running tasks, release them and exit."""


class Suspect(msgspec.Struct, tag=True):
    """To a process: run at most ``limit`` tasks while this job runs."""

    subscription: str
    message_id: str
    limit: int


class Cleared(msgspec.Struct, tag=True):
    """In both directions: a suspect has run without ending its process."""

    subscription: str
    message_id: str


class Connected(msgspec.Struct, tag=True):
    """To the supervisor: the process has begun to pull from a subscription."""

    subscription: str
    lease_s: float


class Replace(msgspec.Struct, tag=True):
    """To the supervisor: the process should be replaced. ``reason`` follows "because"."""

    reason: str


class Failed(msgspec.Struct, tag=True):
    """To the supervisor: the process has met an error that a restart would not fix."""

    error: str


Message = Drain | Interrupt | Suspect | Cleared | Connected | Replace | Failed

_DECODER: Final = msgspec.json.Decoder(Message)
_LINE_BYTES_MAX: Final = 1024 * 1024


def encode_message(message: Message) -> bytes:
    """Return a message as it is sent."""
    return msgspec.json.encode(message) + b"\n"


class Channel:
    """One end of the socket between the supervisor and a process."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, connection: socket.socket) -> Self:
        """Attach a connected socket to the running loop."""
        return cls(*await asyncio.open_connection(sock=connection, limit=_LINE_BYTES_MAX))

    def send(self, message: Message) -> None:
        """Send a message without waiting, unless the other end has closed."""
        if not self._writer.is_closing() and not self._reader.at_eof():
            self._writer.write(encode_message(message))

    async def receive(self) -> AsyncIterator[Message]:
        """Yield messages until the other end closes."""
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                yield _DECODER.decode(await self._reader.readuntil())

    def close(self) -> None:
        """Close this end."""
        self._writer.close()
