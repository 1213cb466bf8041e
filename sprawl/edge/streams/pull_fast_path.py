"""Serve plain JSON pull and ack requests without ASGI or a task.

This module only decodes requests and writes responses; the operations are in ``sprawl.broker``.
An unusual or denied request is passed to the ASGI application before any state changes.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.subscriptions.access import may_consume
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.pending_pull import PendingPull, PullScheduler
from sprawl.broker.subscriptions.pull import Pulls, pull_bytes_max
from sprawl.broker.subscriptions.pull_ids import PullKey, pull_key
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.edge.request.consumer_requests import (
    encode_pull_response,
    identify_worker,
)
from sprawl.edge.request.pull_body import (
    ACK_RESULTS_HEADER,
    decode_limits,
    forwarded_results_field,
    results_field,
    split_acks,
)
from sprawl.edge.transport.response_headers import DateCache, encode_json_response
from sprawl.errors import InvalidRequest, SprawlError, Unavailable


class PullFastPath:
    """Handles the pull and ack requests of one port and tracks pending pulls by connection."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        pulls: Pulls,
        acks: Acks,
        *,
        spawn: Spawn,
        reject: Callable[[Connection, str, SprawlError], None],
        fallback: Callable[[Connection, ParsedRequest], None],
        now_ns: Callable[[], int],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``reject`` writes the error response for a path. ``fallback`` calls the application."""
        self._subscriptions = subscriptions
        self._pulls = pulls
        self._acks = acks
        self._fallback = fallback
        self._now_ns = now_ns
        self._loop = loop
        self._scheduler = PullScheduler(pulls, loop, spawn)
        self._date_header_cache = DateCache()
        self._is_finishing_response = False
        self.reject: Final = reject
        self.waiting: Final[dict[Connection, PendingPull]] = {}

    def handle(self, connection: Connection, request: ParsedRequest) -> bool:
        """Take responsibility for a request. Return False if the application must handle it."""
        call = request.consumer_call
        # Finishing a response dispatches the next pipelined request synchronously. Handling that
        # one here too would recurse without limit.
        if call is None or self._is_finishing_response:
            return False
        name, verb = call
        if name not in self._subscriptions:
            return False
        guard = connection.guard
        if guard is not None and not may_consume(guard.principal, self._subscriptions, name):
            return False
        if verb == "ack":
            # Run after the requests that arrived with it, usually the next pull and a publish.
            self._loop.call_soon(self._loop.call_soon, self._ack, connection, request, name)
            return True
        return verb == "pull" and self._pull(connection, request, name)

    def disconnected(self, connection: Connection) -> bool:
        """Cancel the connection's pending pull and close it. Return False if it has none."""
        pull = self.waiting.pop(connection, None)
        if pull is not None:
            connection.close()
            pull.cancel()
        return pull is not None

    def respond(self, connection: Connection, body: bytes) -> None:
        """Finish the connection's current request with a 200 response and a JSON body."""
        connection.write(encode_json_response(body, self._date_header_cache.at(self._now_ns())))
        was_finishing, self._is_finishing_response = self._is_finishing_response, True
        try:
            connection.finish(False)
        finally:
            self._is_finishing_response = was_finishing

    def _ack(self, connection: Connection, request: ParsedRequest, name: str) -> None:
        def done(result: bytes | SprawlError) -> None:
            if isinstance(result, SprawlError):
                self.reject(connection, request.path, result)
            else:
                self.respond(connection, result)

        live = self._subscriptions.table.get(name) if name in self._subscriptions else None
        if live is None or not self._acks.ack_json(live, request.body, done):
            self._fallback(connection, request)

    def _pull(self, connection: Connection, request: ParsedRequest, name: str) -> bool:
        live = self._subscriptions.table.get(name)
        if not live.config.consumers_settle:
            # The other ack modes need work before or after the response is written.
            return False
        headers = dict(request.headers)
        principal = None if connection.guard is None else connection.guard.principal
        try:
            key = pull_key(headers.get(b"pull-id"), live, principal)
        except InvalidRequest:
            return False
        if key is not None and key in self._pulls.ids:
            return False
        body, acks = split_acks(request.body)
        sender = identify_worker(headers.items(), connection.peer[0])
        if (decoded := decode_limits(live, body)) is None:
            return False
        limits, wait_s = decoded
        if principal is not None and pull_bytes_max(limits.bytes_max, principal) < limits.bytes_max:
            # The cached limits are shared by all callers.
            return False
        worker = self._subscriptions.workers.touch(live, sender.name, sender.address)
        options = worker.batch_options(
            limits, is_prefetch=sender.prefetches and live.config.consumers_settle
        )
        pull = _HttpPull(self, connection, request, self._scheduler, live, options, wait_s, key)
        if key is None:
            self._subscriptions.note_volatile_leases(live)
        self.waiting[connection] = pull
        if (results := headers.get(ACK_RESULTS_HEADER)) is not None:
            pull.start_after_acks(forwarded_results_field(results))
        elif not acks:
            pull.start()
        elif not pull.ack_and_start(self._acks, acks):
            del self.waiting[connection]
            pull.cancel()
            return False
        return True


class _HttpPull(PendingPull):
    """A pending pull that writes its result to an HTTP connection."""

    __slots__ = (
        "_ack_results",
        "_connection",
        "_fast_path",
        "_is_acking",
        "_is_started",
        "_unsent",
        "_url_path",
    )

    def __init__(
        self,
        path: PullFastPath,
        connection: Connection,
        request: ParsedRequest,
        scheduler: PullScheduler,
        live: LiveSubscription,
        pull_options: PullOptions,
        wait_s: float,
        key: PullKey | None,
    ) -> None:
        PendingPull.__init__(self, scheduler, live, pull_options, wait_s, connection, key)
        self._fast_path = path
        self._connection = connection
        # Keeping the request would keep its body in memory during the wait.
        self._url_path = request.path
        self._ack_results = b""
        self._is_acking = False
        self._is_started = False
        # The result of the pull, if it came before the result of the acks.
        self._unsent: tuple[PulledBatch | None] | None = None

    def ack_and_start(self, acks: Acks, body: bytes) -> bool:
        """Apply the acks in ``body``, then pull. Return False if they need the general path."""
        self._is_acking = True
        if not acks.ack_json(self._live, body, self._on_acked):
            return False
        if self._is_acking and self._key is not None and not self._live.native.has_remote:
            # The response waits for the commit of the leases, so let the acks share that commit.
            self._is_started = True
            self.start(has_acked=True)
        return True

    def start_after_acks(self, results: bytes) -> None:
        """Start a pull whose acks the forwarding node has applied, with these ``results``."""
        self._ack_results = results
        self.start(has_acked=True)

    def _on_acked(self, result: bytes | SprawlError) -> None:
        """Continue the pull once its acks are durable, or fail it with their error."""
        self._is_acking = False
        if self._fast_path.waiting.get(self._connection) is not self:
            # The client has disconnected, or has been sent an error.
            return
        if isinstance(result, SprawlError):
            self.cancel()
            self.send_error(result)
            return
        self._ack_results = results_field(result)
        if self._unsent is not None:
            self.send(*self._unsent)
        elif not self._is_started:
            self.start(has_acked=True)

    def send(self, batch: PulledBatch | None) -> None:
        if self._is_acking:
            self._unsent = (batch,)
            return
        self._fast_path.waiting.pop(self._connection, None)
        body = encode_pull_response(
            batch,
            self._live.config.topics,
            self._ack_results,
            is_prefetch=self.pull_options.is_prefetch,
        )
        self._fast_path.respond(self._connection, body)

    def send_error(self, error: SprawlError) -> None:
        self._fast_path.waiting.pop(self._connection, None)
        if isinstance(error, Unavailable) and self._connection.is_forwarded:
            # Closing makes the forwarding node retry at the subscription's current owner.
            self._connection.close()
        else:
            self._fast_path.reject(self._connection, self._url_path, error)
