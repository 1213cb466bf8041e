"""A consumer of a subscription over a WebSocket.

In: the client's messages ``{"credit":{"messages","bytes"}}`` and ``{"ack":{"ack_ids":[…]}}``, in the same way ``nack``,
``extend`` and ``term``. Out: one message per text frame, and ``{"results":[…]}`` or ``{"problem":…}`` in the order of the commands.
Invariants: nothing is given without credit; results leave once they are as durable as this node makes anything, and commands
that came meanwhile share the next sync; what a client that goes away did not settle is given to others when its leases end.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

import orjson

from sprawl._native import Credit
from sprawl.broker.disk_waits import DiskWaits
from sprawl.delivery.live import STALLED
from sprawl.delivery.part_calls import Verb
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.edge.credit import grant
from sprawl.edge.interfaces import Spawn
from sprawl.edge.v1.subscriptions import VERDICTS, verdict_of
from sprawl.edge.validation import parse
from sprawl.edge.websocket import WebSocket
from sprawl.errors import InvalidRequest, SprawlError, Unavailable
from sprawl.limits import (
    COMMANDS_AT_ONCE_BYTES_MAX,
    COMMANDS_AT_ONCE_MAX,
    HEARTBEAT_S,
    PENDING_INPUT_BYTES_MAX,
)

_GIVE_BYTES_MAX: Final = 256 * 1024
_GIVE_MESSAGES_MAX: Final = 1_000
_INTERNAL_ERROR: Final = 1011
_SERVICE_RESTART: Final = 1012
_TRY_AGAIN_LATER: Final = 1013

_Judged = tuple[list[str], asyncio.Future[None] | None]
"""What became of each message, and what is done once that was written."""


class SubscriptionSocket:
    """One consumer on one connection: a task that gives, and one that settles."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        name: str,
        *,
        mark: Callable[[], int],
        disk: DiskWaits,
        spawn: Spawn,
    ) -> None:
        """Raises NotFound when there is no such subscription."""
        self._subscriptions = subscriptions
        self._name = name
        self._live, self._ask = subscriptions.ask(
            name, "ws-json", messages_max=_GIVE_MESSAGES_MAX, bytes_max=_GIVE_BYTES_MAX
        )
        self._mark = mark
        self._disk = disk
        self._spawn = spawn
        self._credit = Credit()
        # Set while there is credit and the client takes what it is sent.
        self._can_give = asyncio.Event()
        # Commands that wait. At the bound of their bytes the client is not read, and what that read brought comes on top.
        self._commands: asyncio.Queue[bytes] = asyncio.Queue()
        self._commands_bytes = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._socket: WebSocket | None = None

    @property
    def socket(self) -> WebSocket:
        """The connection this lives on."""
        assert self._socket is not None, "opened is called first"
        return self._socket

    def opened(self, socket: WebSocket) -> None:
        """Begins; nothing is given before the first credit."""
        self._socket = socket
        self._tasks = [
            self._spawn("edge.give", self._run(self._give)),
            self._spawn("edge.settle", self._run(self._settle)),
            # Without credit nobody else notices that the subscription is gone.
            self._spawn("edge.over", self._run(self._live.over)),
        ]

    def text(self, message: bytes) -> None:
        """One client message; it is done after those before it."""
        self._commands.put_nowait(message)
        self._commands_bytes += len(message)
        if self._commands_bytes > PENDING_INPUT_BYTES_MAX:
            self.socket.choke(True)

    def binary(self, message: bytes) -> None:
        """Nothing is taken in binary frames."""
        error = InvalidRequest(
            f"binary message of {len(message)} bytes; commands are JSON in text messages",
            code="unsupported_media_type",
        )
        self._answer("problem", error.problem)

    def writable(self) -> None:
        """Goes on where the client's slowness stopped it."""
        self._look()

    def ended(self) -> None:
        """Nothing can be sent any more."""
        self._live.connections.pop(self._ask.consumer, None)
        for task in self._tasks:
            task.cancel()

    async def _run(self, work: Callable[[], Any]) -> None:
        try:
            await work()
        except Unavailable as error:
            # It was changed, another node has it, or a colder tier cannot be read.
            is_moved = error.code == "no_leader"
            self.socket.leave(_SERVICE_RESTART if is_moved else _INTERNAL_ERROR, error.detail)
        except SprawlError as error:
            # It was deleted.
            self.socket.close(_INTERNAL_ERROR, error.detail)

    async def _give(self) -> None:
        self._live.connections[self._ask.consumer] = partial(
            self.socket.close, _TRY_AGAIN_LATER, STALLED
        )
        while not self._subscriptions.is_draining:
            await self._can_give.wait()
            messages, size = self._credit.left()
            ask = replace(
                self._ask,
                messages_max=min(_GIVE_MESSAGES_MAX, messages),
                bytes_max=min(_GIVE_BYTES_MAX, size),
            )
            given = await self._live.pull(ask, HEARTBEAT_S)
            if given is not None:
                for gap in given.gaps:
                    self._answer("gap", gap)
                if self._live.config.ack == "none":
                    await self._subscriptions.written(self._live)
                    await self._disk.synced(self._mark(), is_patient=True)
                self._credit.spend(given.messages, len(given.data))
                self.socket.send_frames(given.data)
                self._subscriptions.sent(self._live, ask)
                self._look()

    async def _settle(self) -> None:
        while True:
            messages = [await self._commands.get()]
            size = len(messages[0])
            while size < COMMANDS_AT_ONCE_BYTES_MAX and len(messages) < COMMANDS_AT_ONCE_MAX:
                if self._commands.empty():
                    break
                messages.append(self._commands.get_nowait())
                size += len(messages[-1])
            self._commands_bytes -= size
            if self._commands_bytes <= PENDING_INPUT_BYTES_MAX:
                self.socket.choke(False)
            # What comes until these last is done together after them.
            await self._act(messages)

    async def _act(self, messages: list[bytes]) -> None:
        """Does these commands in one turn, and answers them in their order once what they settled lasts."""
        done = [self._do(message) for message in messages]
        judged = [outcome for outcome in done if isinstance(outcome, tuple)]
        # What this node settles in one turn is written at once; what other nodes do is of one command each.
        lost: dict[asyncio.Future[None] | None, SprawlError] = {}
        for written in dict.fromkeys(written for _, written in judged if written is not None):
            try:
                await asyncio.shield(written)
            except SprawlError as error:
                lost[written] = error
        try:
            await self._disk.synced(self._mark() if judged else 0)
        except SprawlError as error:
            lost = dict.fromkeys((written for _, written in judged), error)
        for outcome in done:
            answer = lost.get(outcome[1], outcome[0]) if isinstance(outcome, tuple) else outcome
            if isinstance(answer, SprawlError):
                self._answer("problem", answer.problem)
            elif answer is not None:
                self._answer("results", answer)

    def _do(self, message: bytes) -> _Judged | SprawlError | None:
        """What a verdict comes to, or what is wrong with a command; None: there is nothing to answer."""
        try:
            return self._judge(message)
        except SprawlError as error:
            return error

    def _judge(self, message: bytes) -> _Judged | None:
        command = parse(message)
        if not isinstance(command, dict) or len(command) != 1:
            raise InvalidRequest(
                f"a message must be an object with one member: credit, {', '.join(VERDICTS)}",
                code="invalid_member",
            )
        ((name, value),) = command.items()
        if name == "credit":
            grant(self._credit, value)
            self._look()
            return None
        if name not in VERDICTS:
            raise InvalidRequest(
                f"unknown member {name[:64]!r}; known are credit, {', '.join(VERDICTS)}",
                code="invalid_member",
                location="/" + name[:64].replace("~", "~0").replace("/", "~1"),
            )
        verb = cast("Verb", name)
        members = cast("dict[str, Any]", VERDICTS[verb].read(value, f"/{name}"))
        verdict = verdict_of(verb, members, self._live.config.lease_s, f"/{name}")
        return self._subscriptions.judge_now(self._name, *verdict)

    def _look(self) -> None:
        if min(self._credit.left()) > 0 and not self.socket.is_paused:
            self._can_give.set()
        else:
            self._can_give.clear()

    def _answer(self, kind: str, members: object) -> None:
        self.socket.send_text(orjson.dumps({kind: members}, default=str))
