"""Dispatch the requests that the native edge passes to Python.

They go to a consumer queue, the fast path of transactions or replies, the application or a WebSocket. A
cross-origin or invalid WebSocket handshake gets an ordinary HTTP error response.
"""

import asyncio
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs, unquote

import msgspec

from sprawl._hot.consumers import HttpConsumers
from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl._hot.listener import Listener
from sprawl._hot.replies import HttpReplies
from sprawl.broker.leadership_check import confirm_slot_table, depends_on_replicated_state
from sprawl.broker.operation_table.permissions import authorize
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.subscriptions import PullMessages
from sprawl.broker.pacing import paced
from sprawl.broker.subscriptions.access import may_reply
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.access import permits
from sprawl.edge.access.origin import check_origin
from sprawl.edge.request.call import Context
from sprawl.edge.request.consumer_requests import identify_worker
from sprawl.edge.request.ignored_input import (
    WARNING_HEADER,
    encode_warnings,
    ignored,
    unused_headers,
)
from sprawl.edge.request.paths import unescape_colons
from sprawl.edge.request.problems import error_response, request_ids
from sprawl.edge.schemas.replies import ReceiveReply
from sprawl.edge.streams.direct_pull_path import DirectPullPath, forward_moved_pull
from sprawl.edge.streams.subscription_socket import SubscriptionSocket
from sprawl.edge.streams.topic_socket import TopicSocket
from sprawl.edge.streams.transaction_fast_path import TransactionFastPath
from sprawl.edge.transport.exchange import ExchangeRunner
from sprawl.edge.transport.response_headers import DateCache, head
from sprawl.edge.transport.websocket import InputBudget, WebSocket, WebSocketApplication
from sprawl.errors import InvalidRequest, NotAllowed, SprawlError, Unavailable
from sprawl.security.rights import require_fetch
from sprawl.util.topic_names import TOPIC_NAME_REGEX

SUBPROTOCOLS: Final = ("sprawl.json", "sprawl.binary")
"""Message formats for clients that cannot set ``Accept``. The default is JSON."""

ServeSqs = Callable[[Connection, Any], None]
"""Handles a request of the SQS API, which it gets as a ``sprawl._native.Request``."""

# Load balancers and waiting workers request these every second or so, also from an idle node.
_PROBE_PATHS: Final = frozenset({"/healthz", "/ready"})
_TOPIC_MESSAGES_PATH: Final = re.compile(r"/v1/topics/([^/]+)/messages")
_PULL_PATH: Final = re.compile(r"/v1/subscriptions/([^/:]+):pull")
_BINARY_TYPE: Final = "application/x-sprawl-batch"
_GOING_AWAY: Final = 1001


class Dispatcher:
    """Dispatches one port's Python-handled requests and tracks its open WebSockets."""

    def __init__(
        self,
        runner: ExchangeRunner,
        context: Context,
        *,
        spawn: Spawn,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        broker = context.broker
        self._runner = runner
        self._cors_origins = context.cors_origins
        self._is_health_port = context.is_health_port
        self._connect_loopback = context.connect
        self._engine = broker.engine
        self._view = broker.view
        self._peers = broker.peers
        self._subscriptions = broker.delivery
        self._pulls = broker.consumers.pulls
        self._acks = broker.consumers.acks
        self._spawn = spawn
        self._now_ns = broker.view.now_ns
        self._loop = loop
        self._date_header_cache = DateCache()
        self._request_ids = request_ids(broker.view.node_id)
        self._watcher: Listener | None = None
        self._websockets: dict[WebSocket, WebSocketApplication] = {}
        self._input_budget = InputBudget()
        self._is_draining = False
        self.serve_sqs: ServeSqs | None = None
        delivery, reject = broker.delivery, partial(self._reject, closes=False)
        self._replies = HttpReplies(
            broker.consumers.replies,
            delivery.table,
            delivery.queues,
            decode=msgspec.json.Decoder(ReceiveReply).decode,
            match_topic=TOPIC_NAME_REGEX.fullmatch,
            may_publish=permits.may_publish,
            format_date=self._date_header_cache.at,
        )
        self.consumers = HttpConsumers(
            delivery.queues,
            delivery.table.by_name,
            may_consume=permits.may_consume,
            may_reply=partial(permits.may_reply, delivery),
            note_volatile_leases=delivery.note_volatile_leases,
            forward=forward_moved_pull,
            reject=reject,
            serve_other=self._replies.handle,
        )
        self._direct_path = DirectPullPath(
            delivery, spawn=spawn, respond=self.consumers.respond, reject=reject
        )
        self._transaction_fast_path = TransactionFastPath(
            broker.producers.atomic_publisher,
            reject=reject,
            now_ns=self._now_ns,
        )

    def attach(self, watcher: Listener) -> None:
        """Provide the reader notifications that topic WebSockets need."""
        self._watcher = watcher

    def request(self, protocol: Connection, request: ParsedRequest) -> None:
        """Handle a request that the consumer queues have not taken."""
        if request.is_sqs:
            assert self.serve_sqs is not None, "only the SQS port has such requests"
            self.serve_sqs(protocol, request)
        elif request.has_remote_owner:
            self._direct_path.handle(protocol, request)
        elif self._is_health_port or not self._transaction_fast_path.handle(protocol, request):
            if self._watcher is not None and request.path not in _PROBE_PATHS:
                self._watcher.note_activity()
            self._runner.request(protocol, request)

    def disconnected(self, protocol: Connection) -> None:
        """Cancel the request of a client that has disconnected."""
        self._direct_path.disconnected(protocol)
        if not self._cancel_fast_request(protocol):
            self._runner.disconnected(protocol)

    def ended(self, protocol: Connection) -> None:
        """Cancel the pending pull, if any, of a client that has half-closed its connection."""
        if not self._cancel_fast_request(protocol):
            self._runner.ended(protocol)

    def _cancel_fast_request(self, protocol: Connection) -> bool:
        return self.consumers.disconnected(protocol) or self._replies.disconnected(protocol)

    def upgrade(self, protocol: Connection, request: ParsedRequest) -> None:
        """Open a WebSocket on a topic or subscription, or send an error response."""
        path = unescape_colons(request.path.partition("?")[0])
        topic, subscription = _TOPIC_MESSAGES_PATH.fullmatch(path), _PULL_PATH.fullmatch(path)
        try:
            if self._is_health_port:
                self._runner.request(protocol, request)
            elif topic is not None:
                self._open_websocket(
                    protocol, request, partial(self._new_topic_socket, unquote(topic[1]), protocol)
                )
            elif subscription is not None:
                name = unquote(subscription[1])
                if protocol.guard is not None:
                    permission = OPERATIONS[PullMessages].permission
                    authorize(
                        protocol.guard.principal, permission, {"name": name}, self._subscriptions
                    )
                self._open_websocket(
                    protocol, request, partial(self._new_subscription_socket, name, protocol)
                )
            else:
                self._runner.request(protocol, request)
        except SprawlError as error:
            if protocol.guard is not None and isinstance(error, NotAllowed):
                protocol.guard.record_denial(request.method, path, error)
            if self._peers is not None and depends_on_replicated_state(error):
                epoch = self._view.cluster.table_epoch
                self._spawn(
                    "edge.reject", self._confirm_and_reject(protocol, request.path, error, epoch)
                )
            else:
                self._reject(protocol, request.path, error)

    async def keep_alive(self) -> None:
        """Ping idle WebSocket clients and disconnect unresponsive ones."""
        async for socket in paced(list(self._websockets)):
            if socket in self._websockets:
                socket.keep_alive()

    async def repeat_cursors(self) -> None:
        """Send the cursor of each WebSocket read as a heartbeat, because browsers hide pings.

        The JavaScript client checks a socket with an HTTP read after 15 s of silence. A node that
        may be missing messages therefore stays silent.
        """
        if self._websockets and self._engine.has_all_metadata:
            async for handler in paced(list(self._websockets.values())):
                if isinstance(handler, TopicSocket):
                    handler.repeat_cursor()

    def drain(self) -> None:
        """Close all WebSockets and reject new ones."""
        self._is_draining = True
        for socket in list(self._websockets):
            socket.leave(_GOING_AWAY, "the node is stopping")

    def _open_websocket(
        self,
        protocol: Connection,
        request: ParsedRequest,
        application: Callable[[ParsedRequest, dict[str, str]], WebSocketApplication],
    ) -> None:
        if self._is_draining:
            raise Unavailable("the node is stopping", code="draining", retry_after_s=1)
        headers = {n.decode("latin-1"): v.decode("latin-1") for n, v in request.headers}
        check_origin(headers, self._cors_origins)
        handler = application(request, headers)
        socket = WebSocket(
            protocol,
            handler,
            subprotocols=SUBPROTOCOLS,
            on_closed=lambda closed: self._websockets.pop(closed, None),
            budget=self._input_budget,
        )
        response = socket.handshake(request)
        if response.status_code != 101:
            detail = bytes(response.body or b"").decode("utf-8", "replace").strip()
            raise InvalidRequest(detail, members={"sec_websocket_version": "13"})
        if isinstance(handler, TopicSocket):
            response.headers["Sprawl-Cursor"] = handler.cursor
        if warnings := _handshake_warnings(request, handler):
            response.headers[WARNING_HEADER] = encode_warnings(warnings)
        self._websockets[socket] = handler
        socket.open(response)

    def _new_topic_socket(
        self,
        topic: str,
        protocol: Connection,
        request: ParsedRequest,
        headers: dict[str, str],
    ) -> WebSocketApplication:
        assert self._watcher is not None, "attach is called before the port opens"
        if protocol.guard is not None:
            require_fetch(protocol.guard.principal, topic)
        is_binary = _wants_binary(headers)
        reader = self._engine.reader(
            topic,
            request.query,
            "ws-binary" if is_binary else "ws-json",
            headers.get("last-event-id"),
            self._now_ns(),
        )
        return TopicSocket(
            self._engine,
            reader,
            topic,
            protocol.peer,
            guard=protocol.guard,
            watcher=self._watcher,
            connect=self._connect_loopback,
            call_soon=self._loop.call_soon,
            now_ns=self._now_ns,
        )

    def _new_subscription_socket(
        self,
        subscription: str,
        protocol: Connection,
        request: ParsedRequest,
        headers: dict[str, str],  # noqa: ARG002 # limits arrive as credit commands
    ) -> WebSocketApplication:
        worker = identify_worker(request.headers, protocol.peer[0])
        socket = SubscriptionSocket(
            self._pulls, self._acks, subscription, worker, spawn=self._spawn
        )
        socket.check_outputs = partial(self._check_outputs, protocol)
        return socket

    def _check_outputs(self, protocol: Connection, live: LiveSubscription) -> bool:
        principal = None if protocol.guard is None else protocol.guard.principal
        return may_reply(principal, self._subscriptions, live)

    async def _confirm_and_reject(
        self, protocol: Connection, path: str, error: SprawlError, table_epoch: int
    ) -> None:
        try:
            await confirm_slot_table(self._view, self._peers, table_epoch)
        except Unavailable as stale:
            error = stale
        if not protocol.is_closing:
            self._reject(protocol, path, error)

    def _reject(
        self,
        protocol: Connection,
        path: str,
        error: SprawlError,
        *,
        closes: bool = True,
    ) -> None:
        response = error_response(
            error, "problem", instance=path[:1024], request_id=next(self._request_ids)
        )
        headers = response.raw_headers
        if closes:
            headers.append((b"Connection", b"close"))
        if "sec_websocket_version" in error.members:
            headers.append((b"Sec-WebSocket-Version", b"13"))
        date = self._date_header_cache.at(self._now_ns())
        protocol.write(head(response.status_code, headers, date) + bytes(response.body))
        protocol.finish(closes)


def _handshake_warnings(request: ParsedRequest, handler: WebSocketApplication) -> list[str]:
    warnings = unused_headers(request.headers)
    if isinstance(handler, SubscriptionSocket):
        query = parse_qs(request.query.decode("latin-1"))
        warnings += (
            ignored("query parameter", name, "it does not apply to a WebSocket")
            for name in ("max", "max_bytes", "lease_s")
            if name in query
        )
    return warnings


def _wants_binary(headers: dict[str, str]) -> bool:
    offered = [name.strip() for name in headers.get("sec-websocket-protocol", "").split(",")]
    chosen = next((name for name in offered if name in SUBPROTOCOLS), None)
    if chosen is not None:
        return chosen == "sprawl.binary"
    return _BINARY_TYPE in headers.get("accept", "")
