"""Reading and publishing on one topic over a WebSocket.

In: the client's messages ``{"credit":{"messages","bytes"}}`` and ``{"publish":{…}}``. Out: one
message per frame, as the engine's reader made it, and ``{"receipt":…}`` or ``{"problem":…}`` as text
frames, answers in the order of their commands. Invariants: a receipt at level disk leaves once its
message is synced, and what is answered after it waits behind it, up to a bound of bytes above which
the connection is closed; nothing is delivered without
credit; a client that is behind costs its write budget and no more. Where other nodes lead partitions
of the topic, messages go to these, those that came meanwhile in one request.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import quote

import orjson

from sprawl._native import Credit
from sprawl.broker.engine import Engine, Reader
from sprawl.client.http import Connection, Request, Response
from sprawl.edge.credit import grant
from sprawl.edge.interfaces import Watcher
from sprawl.edge.loopback import Connect
from sprawl.edge.validation import parse
from sprawl.edge.websocket import WebSocket
from sprawl.errors import InvalidRequest, NotAvailable, SprawlError
from sprawl.limits import PENDING_INPUT_BYTES_MAX, WRITE_BUFFER_BYTES_MAX

_PULL_BYTES_MAX: Final = 256 * 1024
_PULL_MESSAGES_MAX: Final = 1_000
_LINES: Final = (("Content-Type", "application/x-ndjson"),)
_LATER: Final = frozenset({"ack", "nack", "extend", "term"})
_OK: Final = 200
_NORMAL_CLOSURE: Final = 1000
_INTERNAL_ERROR: Final = 1011
_TRY_AGAIN_LATER: Final = 1013
# What an answer that waits behind others takes of memory, about.
_ANSWER_BYTES: Final = 512


class TopicSocket:
    """One reader with credit, and a publisher, on one connection."""

    def __init__(
        self,
        engine: Engine,
        reader: Reader,
        topic: str,
        peer: tuple[str, int],
        *,
        watcher: Watcher,
        connect: Connect,
        call_soon: Callable[[Callable[[], None]], object],
        now_ns: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._reader = reader
        self._topic = topic
        self._peer = peer
        self._watcher = watcher
        self._connect = connect
        self._call_soon = call_soon
        self._now_ns = now_ns
        self._credit = Credit()
        # Of each message, which the client does not get.
        self._label_bytes = 0
        self._is_scheduled = False
        self._is_fetching = False
        # Answers that wait for the disk or for other nodes, each with its mark, and marks that are reached and
        # wait behind others.
        self._owed: deque[tuple[int, bytes]] = deque()
        self._reached: set[int] = set()
        self._owed_bytes = 0
        # Messages for other nodes, and answers that are known already and wait behind theirs.
        self._behind: deque[bytes | tuple[str, object]] = deque()
        self._behind_bytes = 0
        self._others: Connection | None = None
        self._is_away = False
        self._socket: WebSocket | None = None

    @property
    def cursor(self) -> str:
        """Where its messages go on."""
        return self._reader.cursor

    @property
    def socket(self) -> WebSocket:
        """The connection this lives on."""
        assert self._socket is not None, "opened is called first"
        return self._socket

    def opened(self, socket: WebSocket) -> None:
        """Begins to watch; delivers nothing before the first credit."""
        self._socket = socket
        if socket.is_forwarded:
            self._label_bytes = self._reader.label()
        self._watcher.watch(self._reader, self._pump)

    def text(self, message: bytes) -> None:
        """One client message; a bad one is answered and does not end the connection."""
        try:
            self._act(message)
        except SprawlError as error:
            self._answer("problem", error.problem)

    def binary(self, message: bytes) -> None:
        """Nothing is taken in binary frames."""
        error = InvalidRequest(
            f"binary message of {len(message)} bytes; commands are JSON in text messages",
            code="unsupported_media_type",
        )
        self._answer("problem", error.problem)

    def writable(self) -> None:
        """Goes on where the client's slowness stopped it."""
        self._pump()

    def ended(self) -> None:
        """Stops reading; nobody takes the answers that still wait."""
        self._watcher.unwatch(self._reader)
        self._owed.clear()
        self._behind.clear()
        if self._others is not None:
            self._others.close()

    def _act(self, message: bytes) -> None:
        command = parse(message)
        if not isinstance(command, dict) or len(command) != 1:
            raise InvalidRequest(
                "a message must be an object with one member: credit or publish",
                code="invalid_member",
            )
        ((name, value),) = command.items()
        if name == "credit":
            grant(self._credit, value)
            self._pump()
        elif name == "publish":
            self._publish(value)
        elif name in _LATER:
            raise NotAvailable(f"{name} needs a subscription: /v1/subscriptions/{name}:pull")
        else:
            raise InvalidRequest(
                f"unknown member {name[:64]!r}; known are credit and publish",
                code="invalid_member",
                location="/" + name[:64].replace("~", "~0").replace("/", "~1"),
            )

    def _publish(self, value: object) -> None:
        line = orjson.dumps(value)
        if self._is_away or not self._engine.leads_topic(self._topic):
            self._behind.append(line)
            self._behind_bytes += len(line)
            if self._behind_bytes > PENDING_INPUT_BYTES_MAX:
                self.socket.choke(True)
            self._send_away()
            return
        answer, mark = self._engine.publish_json(self._topic, line, self._now_ns(), self._peer[0])
        self._tell(answer, mark)

    def _tell(self, answer: bytes, mark: int = 0) -> None:
        result = orjson.loads(answer)
        # A problem has a type (RFC 9457), a receipt has none.
        self._answer_now("problem" if "type" in result else "receipt", result, mark)

    def _send_away(self) -> None:
        """Gives the messages that wait to the leaders of their partitions, unless some are on their way."""
        if self._is_away:
            return
        lines: list[bytes] = []
        while self._behind:
            entry = self._behind[0]
            if isinstance(entry, bytes):
                lines.append(entry)
            elif lines:
                break
            else:
                self._behind_bytes -= _ANSWER_BYTES
                self._answer_now(*entry)
            self._behind.popleft()
        if not lines:
            return
        self._is_away = True
        self._behind_bytes -= sum(map(len, lines))
        if self._others is None or not self._others.is_open:
            self._others = self._connect(self._peer)
        target = f"/v1/topics/{quote(self._topic, safe='')}/messages"
        answer = self._others.send(Request("POST", target, _LINES, b"\n".join(lines)))
        answer.add_done_callback(partial(self._came_back, len(lines)))

    def _came_back(self, count: int, answer: "asyncio.Future[Response]") -> None:
        """Answers so many messages that were sent away."""
        self._is_away = False
        error = answer.exception()
        if not self.socket.is_open:
            return
        results: list[bytes] = []
        if error is None:
            response = answer.result()
            is_taken = response.status == _OK
            results = response.body.splitlines() if is_taken else [response.body] * count
        if len(results) != count:
            self.socket.close(_TRY_AGAIN_LATER, "the leader of a partition was lost")
            return
        for result in results:
            self._tell(result)
        self._send_away()
        if self._behind_bytes <= PENDING_INPUT_BYTES_MAX:
            self.socket.choke(False)

    def _answer(self, kind: str, members: object) -> None:
        """Sends an answer behind those of all commands before."""
        if self._is_away:
            self._behind.append((kind, members))
            self._behind_bytes += _ANSWER_BYTES
            if self._behind_bytes > PENDING_INPUT_BYTES_MAX:
                self.socket.choke(True)
        else:
            self._answer_now(kind, members)

    def _answer_now(self, kind: str, members: object, mark: int = 0) -> None:
        """Sends an answer once ``mark`` (0: nothing) is reached, behind those that wait already."""
        text = orjson.dumps({kind: members}, default=str)
        newest = self._owed[-1][0] if self._owed else 0
        due = mark or newest
        if due == 0:
            self.socket.send_text(text)
            return
        self._owed_bytes += len(text)
        if self._owed_bytes > WRITE_BUFFER_BYTES_MAX:
            self.socket.close(_TRY_AGAIN_LATER, "the disk is behind")
            return
        self._owed.append((due, text))
        if due != newest:
            self._watcher.when_synced(due, partial(self._synced, due))

    def _synced(self, mark: int, is_kept: bool) -> None:
        if not is_kept:
            self.socket.close(_TRY_AGAIN_LATER, "another node leads now")
            return
        self._reached.add(mark)
        while self._owed and self._owed[0][0] in self._reached:
            _, text = self._owed.popleft()
            self._owed_bytes -= len(text)
            self.socket.send_text(text)
        self._reached.intersection_update(due for due, _ in self._owed)

    def _pump(self) -> None:
        """Sends one bounded piece, then lets others have the loop before the next."""
        socket = self.socket
        messages, size = self._credit.left()
        if min(messages, size) <= 0:
            return
        if socket.is_paused or not socket.is_open or self._is_fetching:
            return
        reader = self._reader
        messages_max = min(_PULL_MESSAGES_MAX, messages)
        bytes_max = min(_PULL_BYTES_MAX, size)
        frames = reader.pull(bytes_max, messages_max, self._now_ns())
        if frames is not None:
            count = reader.messages
            self._credit.spend(count, len(frames) - count * self._label_bytes)
            socket.send_frames(frames)
        if reader.ended:
            socket.close(_NORMAL_CLOSURE, "nothing will follow")
        elif frames is None and reader.more:
            # It passed over what it looked at, or what follows lies on disk.
            self._is_fetching = self._watcher.fetch(reader, self._fetched)
            if not self._is_fetching:
                self._schedule()
        elif reader.more:
            self._schedule()

    def _fetched(self, is_fed: bool) -> None:
        self._is_fetching = False
        if is_fed:
            self._pump()
        else:
            self.socket.close(_INTERNAL_ERROR, "the disk cannot be read now")

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._go_on)

    def _go_on(self) -> None:
        self._is_scheduled = False
        self._pump()
