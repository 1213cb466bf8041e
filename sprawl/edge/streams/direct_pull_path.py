"""Serve the plain pull and ack requests of a subscription that another node owns, if possible.

The engine passes such a request here before it forwards it. A request that this node cannot serve
returns to the engine, which forwards it to the owner or to a node with a backlog. The owner also
reports every invalid or denied request.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.direct_pull import DirectPull
from sprawl.broker.subscriptions.pull import Pulls, pull_bytes_max
from sprawl.broker.subscriptions.pull_ids import pull_key
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.delegate import Delegate
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.edge.request.consumer_requests import encode_pull_response, identify_worker
from sprawl.edge.request.pull_body import (
    ACK_RESULTS_HEADER,
    decode_limits,
    encode_ack_results,
    results_field,
    split_acks,
)
from sprawl.errors import InvalidRequest, SprawlError
from sprawl.security import rights

_FRAMING_HEADERS: Final = frozenset({b"content-length", b"expect"})


class DirectPullPath:
    """Handles the requests of one port that have ``has_remote_owner`` set."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        pulls: Pulls,
        acks: Acks,
        *,
        spawn: Spawn,
        respond: Callable[[Connection, bytes], None],
        reject: Callable[[Connection, str, SprawlError], None],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``respond`` writes a JSON response, and ``reject`` the error response for a path."""
        self._subscriptions: Final = subscriptions
        self._pulls: Final = pulls
        self._acks: Final = acks
        self._spawn: Final = spawn
        self._respond: Final = respond
        self._reject: Final = reject
        self._loop: Final = loop

    def handle(self, connection: Connection, request: ParsedRequest) -> None:
        """Serve or forward a request."""
        assert request.consumer_call is not None, "the engine forwards other requests by itself"
        name, verb = request.consumer_call
        delegates = self._subscriptions.delegates
        delegate = None if delegates is None else delegates.find(name, is_pull=verb == "pull")
        principal = None if connection.guard is None else connection.guard.principal
        if delegate is None or not rights.may_consume(principal, name, delegate.live.config.topics):
            _forward(connection, request)
        elif verb == "ack":
            # A response that is ready at once would dispatch pipelined requests recursively.
            self._loop.call_soon(self._ack, connection, request, delegate)
        elif (node_id := self._pull(connection, request, delegate)) != delegate.node_id:
            _forward(connection, request, node_id)

    def _ack(self, connection: Connection, request: ParsedRequest, delegate: Delegate) -> None:
        def done(result: bytes | SprawlError) -> None:
            if isinstance(result, SprawlError):
                self._reject(connection, request.path, result)
            else:
                self._respond(connection, result)

        live, acks = delegate.live, self._acks
        if delegate.remaining_s > 0 and (applied := acks.apply_json(live, request.body, delegate)):
            acks.when_durable(applied, done)
        else:
            _forward(connection, request)

    def _pull(
        self, connection: Connection, request: ParsedRequest, delegate: Delegate
    ) -> str | None:
        """Return the node that serves a pull, or None for the owner. Start it if that is this one."""
        live, headers = delegate.live, dict(request.headers)
        principal = None if connection.guard is None else connection.guard.principal
        try:
            key = pull_key(headers.get(b"pull-id"), live, principal)
        except InvalidRequest:
            return None
        body, ack_body = split_acks(request.body)
        if ACK_RESULTS_HEADER in headers or (decoded := decode_limits(live, body)) is None:
            return None
        limits, _ = decoded
        if pull_bytes_max(limits.bytes_max, principal) < limits.bytes_max:
            return None
        node_id = delegate.route_pull(is_forwarded=connection.is_forwarded, has_id=key is not None)
        if node_id != delegate.node_id:
            return node_id
        sender = identify_worker(headers.items(), connection.peer[0])
        worker = self._subscriptions.workers.touch(live, sender.name, sender.address)
        options = worker.batch_options(limits, is_prefetch=sender.prefetches)
        pull = DirectPull(
            self._pulls,
            self._acks,
            delegate,
            worker=worker,
            options=options,
            key=key,
            client=connection,
        )

        async def run() -> None:
            try:
                batch = await pull.run(ack_body)
            except SprawlError as error:
                self._reject(connection, request.path, error)
                return
            results = pull.ack_results
            if batch is not None or (pull.is_repeated and (results or not ack_body)):
                field = results and results_field(results)
                response = encode_pull_response(
                    batch, live.config.topics, field, is_prefetch=options.is_prefetch
                )
                self._respond(connection, response)
            elif results:
                # Applying the acks again would report them as stale.
                header = ACK_RESULTS_HEADER, encode_ack_results(results)
                connection.forward_request(_encode(request, body, header), None)
            else:
                _forward(connection, request)

        self._spawn("edge.pull", run())
        return node_id


def _forward(connection: Connection, request: ParsedRequest, node_id: str | None = None) -> None:
    connection.forward_request(_encode(request, request.body), node_id)


def _encode(request: ParsedRequest, body: bytes, *added: tuple[bytes, bytes]) -> bytes:
    headers = [one for one in (*request.headers, *added) if one[0] not in _FRAMING_HEADERS]
    lines = b"\r\n".join(map(b": ".join, headers))
    head = b"POST %b HTTP/1.1\r\n%b\r\ncontent-length: %d\r\n\r\n"
    return head % (request.path.encode(), lines, len(body)) + body
