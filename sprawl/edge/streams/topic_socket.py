"""Read from and publish to one topic over a WebSocket.

The client sends ``credit`` and ``publish`` commands. The node sends one message per frame while
there is credit and the write buffer is not full.

``receipt`` and ``problem`` responses keep the order of their commands, so a receipt that waits for
a sync delays later responses. The connection is closed if too many bytes are waiting. Publishes for
other leaders are forwarded in batches, one request at a time.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import quote

import msgspec
import orjson

from sprawl._hot.interfaces import Guard
from sprawl._hot.listener import Listener
from sprawl._hot.socket_read import SocketRead
from sprawl._native import Credit, Engine, Reader
from sprawl.client.http import Connection, Request, Response
from sprawl.edge.request.consumer_requests import grant_credit, parse_command
from sprawl.edge.request.json_body import too_deep, unknown_field
from sprawl.edge.transport.loopback import Connect
from sprawl.edge.transport.websocket import WebSocket
from sprawl.errors import InvalidRequest, NotAllowed, NotAvailable, SprawlError
from sprawl.limits import PENDING_INPUT_BYTES_MAX, WRITE_BUFFER_BYTES_MAX
from sprawl.security.rights import require_publish

_NDJSON_HEADERS: Final = (("Content-Type", "application/x-ndjson"),)
_SUBSCRIPTION_COMMANDS: Final = frozenset({"ack", "nack", "extend", "term"})
_PROBLEM: Final = b'"code":'
_NOT_FOUND: Final = b'"code":"topic_not_found"'
_BUSY: Final = b'"code":"busy"'
_HTTP_OK: Final = 200
_TRY_AGAIN_LATER: Final = 1013
# Approximate memory used by a queued response.
_QUEUED_RESPONSE_BYTES: Final = 512


class TopicSocket:
    """A flow-controlled reader and a publisher that share one WebSocket."""

    def __init__(
        self,
        engine: Engine,
        reader: Reader,
        topic: str,
        peer: tuple[str, int],
        *,
        watcher: Listener,
        connect: Connect,
        call_soon: Callable[[Callable[[], None]], object],
        now_ns: Callable[[], int],
        guard: Guard | None = None,
    ) -> None:
        self._guard = guard
        self._engine = engine
        self._reader = reader
        self._topic = topic
        self._peer = peer
        self._watcher = watcher
        self._connect_loopback = connect
        self._call_soon = call_soon
        self._now_ns = now_ns
        self._credit = Credit()
        self._deliver_batch: Callable[[], None] = lambda: None
        # Responses that wait for durability, each with its commit sequence, and the sequences that
        # were reached out of order.
        self._unsynced_responses: deque[tuple[int, bytes]] = deque()
        self._synced_sequences: set[int] = set()
        self._unsynced_bytes = 0
        # The number and the start time of the local publishes that wait for each sequence.
        self._publish_timings: dict[int, tuple[int, int]] = {}
        # Messages to forward, interleaved with ready responses that must follow their receipts.
        self._forward_queue: deque[bytes | tuple[str, object]] = deque()
        self._forward_queue_bytes = 0
        self._loopback: Connection | None = None
        self._is_forwarding = False
        self._socket: WebSocket | None = None

    @property
    def cursor(self) -> str:
        """The position of the next message to deliver."""
        return self._reader.cursor

    @property
    def socket(self) -> WebSocket:
        """The underlying WebSocket."""
        assert self._socket is not None, "opened is called first"
        return self._socket

    def opened(self, socket: WebSocket) -> None:
        """Start watching the topic. Delivery begins when the client grants flow-control credit."""
        self._socket = socket
        if socket.is_forwarded:
            self._reader.label()
        self._deliver_batch = SocketRead(
            socket,
            self._reader,
            self._credit,
            fetch=self._watcher.fetch,
            call_soon=self._call_soon,
            now_ns=self._now_ns,
        ).deliver
        self._watcher.watch(self._reader, self._deliver_batch)

    def text(self, message: bytes) -> None:
        """Execute a command.

        An invalid one gets an error response and the connection stays open.
        """
        try:
            self._execute(message)
        except SprawlError as error:
            if self._guard is not None and isinstance(error, NotAllowed):
                self._guard.record_denial("GET", f"/v1/topics/{self._topic}/messages", error)
            self._respond("problem", error.problem)

    def binary(self, message: bytes) -> None:
        """Reject a binary message. Commands must be text."""
        error = InvalidRequest(
            f"binary message of {len(message)} bytes; commands are JSON in text messages",
            code="unsupported_media_type",
        )
        self._respond("problem", error.problem)

    def writable(self) -> None:
        """Resume delivery after the write buffer has drained."""
        self._deliver_batch()

    def repeat_cursor(self) -> None:
        """Send the cursor as a heartbeat, if the client requested cursors. It costs no credit."""
        socket = self.socket
        if not socket.is_paused and (frame := self._reader.cursor_heartbeat()):
            socket.send_frames(frame)

    def ended(self) -> None:
        """Stop watching the topic and discard queued messages and responses."""
        self._watcher.unwatch(self._reader)
        self._unsynced_responses.clear()
        self._forward_queue.clear()
        if self._loopback is not None:
            self._loopback.close()

    def _execute(self, message: bytes) -> None:
        name, value = parse_command(message, "credit or publish")
        if name == "credit":
            grant_credit(self._credit, value)
            self._deliver_batch()
        elif name == "publish":
            self._publish(value)
        elif name in _SUBSCRIPTION_COMMANDS:
            raise NotAvailable(f"{name} needs a subscription: /v1/subscriptions/NAME:pull")
        else:
            raise unknown_field(name[:64], ["credit", "publish"])

    def _publish(self, value: bytes) -> None:
        principal = None if self._guard is None else self._guard.principal
        require_publish(principal, self._topic)
        try:
            line = msgspec.json.format(value, indent=-1)
        except RecursionError as error:
            raise too_deep() from error
        engine = self._engine
        if self._is_forwarding or engine.is_throttling or not engine.leads_topic(self._topic):
            self._enqueue(line)
            return
        if principal is not None and engine.topic_id_and_partitions(self._topic) is None:
            # An HTTP publish checks the user's right and quota to create the topic, and audits it.
            self._enqueue(line)
            return
        now_ns = self._now_ns()
        publisher = "" if principal is None else principal.name
        reply, mark = engine.publish_json(self._topic, line, now_ns, self._peer[0], publisher)
        if _PROBLEM in reply and (
            _NOT_FOUND in reply or (_BUSY in reply and (publisher or engine.has_key_lookups()))
        ):
            # An HTTP publish waits for a leadership check, the disk lookup of its idempotency key, or
            # the check of its right to replace a job.
            self._enqueue(line)
            return
        if mark:
            count, started_ns = self._publish_timings.get(mark) or (0, now_ns)
            self._publish_timings[mark] = count + 1, started_ns
        self._send_result(reply, mark)

    def _enqueue(self, line: bytes) -> None:
        self._forward_queue.append(line)
        self._forward_queue_bytes += len(line)
        if self._forward_queue_bytes > PENDING_INPUT_BYTES_MAX:
            self.socket.set_backpressure(True)
        self._forward()

    def _send_result(self, reply: bytes, mark: int = 0) -> None:
        result = orjson.loads(reply)
        # A problem has a type (RFC 9457), a receipt has none.
        self._respond_when_synced("problem" if "type" in result else "receipt", result, mark)

    def _forward(self) -> None:
        """Forward the queued messages to their leaders, unless a request is already in flight."""
        if self._is_forwarding:
            return
        lines: list[bytes] = []
        while self._forward_queue:
            entry = self._forward_queue[0]
            if isinstance(entry, bytes):
                lines.append(entry)
            elif lines:
                break
            else:
                self._forward_queue_bytes -= _QUEUED_RESPONSE_BYTES
                self._respond_when_synced(*entry)
            self._forward_queue.popleft()
        if not lines:
            return
        self._is_forwarding = True
        self._forward_queue_bytes -= sum(map(len, lines))
        if self._loopback is None or not self._loopback.is_open:
            principal = None if self._guard is None else self._guard.principal
            self._loopback = self._connect_loopback(self._peer, principal)
        target = f"/v1/topics/{quote(self._topic, safe='')}/messages"
        reply = self._loopback.send(Request("POST", target, _NDJSON_HEADERS, b"\n".join(lines)))
        reply.add_done_callback(partial(self._on_forwarded, len(lines)))

    def _on_forwarded(self, count: int, reply: asyncio.Future[Response]) -> None:
        """Relay the results of ``count`` forwarded messages, then forward the next batch."""
        self._is_forwarding = False
        error = reply.exception()
        if not self.socket.is_open:
            return
        results: list[bytes] = []
        if error is None:
            response = reply.result()
            is_accepted = response.status == _HTTP_OK
            results = response.body.splitlines() if is_accepted else [response.body] * count
        if len(results) != count:
            self.socket.close(_TRY_AGAIN_LATER, "the leader of a partition was lost")
            return
        for result in results:
            self._send_result(result)
        self._forward()
        if self._forward_queue_bytes <= PENDING_INPUT_BYTES_MAX:
            self.socket.set_backpressure(False)

    def _respond(self, kind: str, value: object) -> None:
        """Send a response after the responses to all earlier commands."""
        if self._is_forwarding:
            self._forward_queue.append((kind, value))
            self._forward_queue_bytes += _QUEUED_RESPONSE_BYTES
            if self._forward_queue_bytes > PENDING_INPUT_BYTES_MAX:
                self.socket.set_backpressure(True)
        else:
            self._respond_when_synced(kind, value)

    def _respond_when_synced(self, kind: str, value: object, mark: int = 0) -> None:
        """Send a response, in order, once commit sequence ``mark`` is durable (0: no wait)."""
        text = orjson.dumps({kind: value}, default=str)
        newest = self._unsynced_responses[-1][0] if self._unsynced_responses else 0
        due = mark or newest
        if due == 0:
            self.socket.send_text(text)
            return
        self._unsynced_bytes += len(text)
        if self._unsynced_bytes > WRITE_BUFFER_BYTES_MAX:
            self.socket.close(_TRY_AGAIN_LATER, "too many receipts are waiting for a disk sync")
            return
        self._unsynced_responses.append((due, text))
        if due != newest:
            self._watcher.when_synced(due, partial(self._on_synced, due))

    def _on_synced(self, mark: int, is_durable: bool) -> None:
        if timing := self._publish_timings.pop(mark, None):
            self._engine.complete_publishes(*timing, self._now_ns())
        if not is_durable:
            self.socket.close(_TRY_AGAIN_LATER, "the leader changed")
            return
        self._synced_sequences.add(mark)
        while self._unsynced_responses and self._unsynced_responses[0][0] in self._synced_sequences:
            _, text = self._unsynced_responses.popleft()
            self._unsynced_bytes -= len(text)
            self.socket.send_text(text)
        self._synced_sequences.intersection_update(due for due, _ in self._unsynced_responses)
