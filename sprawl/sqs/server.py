"""Serve the SQS port.

Its connections belong to the HTTP server, which authenticates them and applies its limits. Each has a
gateway, which replaces the actions on messages with requests of the HTTP API and translates their
responses. The other actions run as tasks.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from socket import socket
from typing import Any, Final, NamedTuple, cast

import msgspec
import orjson

from sprawl._hot.interfaces import Connection
from sprawl._native import Connection as NativeConnection
from sprawl._native import Request, SqsGateway, SqsQueue, sqs_region
from sprawl.broker.operations.requests.base import Caller
from sprawl.common.features import Feature
from sprawl.edge.access.origin import check_local
from sprawl.edge.request.problems import error_response
from sprawl.edge.server import EdgeServer
from sprawl.edge.transport.layer import Layer
from sprawl.edge.transport.response_headers import DateCache, head
from sprawl.errors import InternalError, NotAllowed, SprawlError
from sprawl.security.rights import require_local_host
from sprawl.sqs import move_tasks, queues
from sprawl.sqs.attributes import native_queue
from sprawl.sqs.call import ACCOUNT, Call, Result, SqsError, invalid
from sprawl.sqs.url_scheme import is_plain_host, is_proxied_https
from sprawl.util.decoding import prepared

ACTIONS: Final[dict[str, tuple[type, Callable[[Call, Any], Awaitable[Result]]]]] = {
    "CreateQueue": (queues.CreateQueue, queues.create_queue),
    "GetQueueUrl": (queues.CreateQueue, queues.get_queue_url),
    "DeleteQueue": (queues.OfQueue, queues.delete_queue),
    "PurgeQueue": (queues.OfQueue, queues.purge_queue),
    "ListQueues": (queues.ListQueues, queues.list_queues),
    "ListDeadLetterSourceQueues": (queues.ListQueues, queues.list_dead_letter_source_queues),
    "GetQueueAttributes": (queues.GetQueueAttributes, queues.get_queue_attributes),
    "SetQueueAttributes": (queues.SetQueueAttributes, queues.set_queue_attributes),
    "TagQueue": (queues.TagQueue, queues.tag_queue),
    "UntagQueue": (queues.UntagQueue, queues.untag_queue),
    "ListQueueTags": (queues.OfQueue, queues.list_queue_tags),
    "StartMessageMoveTask": (move_tasks.StartMessageMoveTask, move_tasks.start_message_move_task),
    "ListMessageMoveTasks": (move_tasks.ListMessageMoveTasks, move_tasks.list_message_move_tasks),
    "CancelMessageMoveTask": (
        move_tasks.CancelMessageMoveTask,
        move_tasks.cancel_message_move_task,
    ),
}
_XML_ERROR: Final = (
    b'<?xml version="1.0"?><ErrorResponse><Error><Type>Sender</Type>'
    b"<Code>AWS.SimpleQueueService.UnsupportedOperation</Code>"
    b"<Message>This port serves only the JSON protocol of SQS, not the XML protocol or SNS. "
    b"Use an AWS SDK from November 2023 or later.</Message></Error></ErrorResponse>"
)
# Terraform asks STS for the account, to build ARNs.
_CALLER_IDENTITY: Final = (
    '<GetCallerIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">'
    f"<GetCallerIdentityResult><Account>{ACCOUNT}</Account><UserId>{ACCOUNT}</UserId>"
    f"<Arn>arn:aws:iam::{ACCOUNT}:root</Arn></GetCallerIdentityResult></GetCallerIdentityResponse>"
).encode()
_UNKNOWN_ADDRESS: Final = "0.0.0.0"

_log: Final = logging.getLogger("sprawl.sqs")


class _Client(NamedTuple):
    """A connection's gateway, and the address at which the node has accepted it."""

    gateway: SqsGateway
    local: tuple[str, int]


class _GatewayLayer(Layer):
    """Passes the output of one connection through its gateway."""

    def __init__(self, server: SqsServer, factory: Callable[[], asyncio.Protocol]) -> None:
        super().__init__(factory)
        self._server: Final = server
        self._now_ns: Final = server.now_ns
        self._gateway: SqsGateway | None = None

    def on_admitted(self, native: NativeConnection) -> None:
        self._gateway = SqsGateway(native, self._server.secret_host, secrets.randbits(128))
        local = self._transport.get_extra_info("sockname") or (_UNKNOWN_ADDRESS, 0)
        self._server.clients[self._protocol] = _Client(self._gateway, local[:2])

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.clients.pop(self._protocol, None)
        super().connection_lost(exc)

    def write(self, data: bytes) -> None:
        if self._gateway is None:
            # The connection is over the limit. SDKs retry its 503 whatever the body is.
            self._transport.write(data)
        elif (translated := self._gateway.rewrite(bytes(data), self._now_ns())) is None:
            self._transport.abort()
        elif translated:
            self._transport.write(translated)


class SqsServer:
    """Serves the SQS API on further sockets of a running HTTP server, which also stops them."""

    def __init__(self, edge: EdgeServer) -> None:
        services = edge.services()
        self._edge: Final = edge
        self._broker: Final = services.broker
        self._owned: Final = self._broker.delivery.table.by_name
        self._registry: Final = self._broker.delivery.registry
        self._has_tls: Final = services.certificate is not None
        self._plain_hosts: Final = self._broker.view.settings.sqs_plain_hosts
        self._dates: Final = DateCache()
        self._is_resuming = False
        self.now_ns: Final = self._broker.view.now_ns
        # A name without dots passes the check of the Host header.
        self.secret_host: Final = f"sqs-{secrets.token_hex(16)}"
        self.clients: Final[dict[object, _Client]] = {}

    async def start(self, sockets: Sequence[socket]) -> None:
        """Start accepting connections."""
        await self._edge.listen_for_sqs(sockets, partial(_GatewayLayer, self), self._handle)

    def _find_queue(self, name: str) -> SqsQueue | None:
        """Return a queue as this node knows it."""
        found = self._owned.get(name) or self._registry.find(name)
        if found is None or (stored := found.config.sqs) is None:
            return None
        return self._native_queue(name, stored.attributes)

    def _native_queue(self, name: str, attributes: tuple[tuple[str, str], ...]) -> SqsQueue:
        is_supported = self._broker.view.cluster.supports(Feature.LINKED_REDRIVES)
        return native_queue(name, attributes, has_reversible_ids=is_supported)

    def _handle(self, connection: Connection, request: Request) -> None:
        if (client := self.clients.get(connection)) is None:
            return
        if self._is_resuming:
            # Resuming parses the next pipelined request, which would lead back here without limit.
            asyncio.get_running_loop().call_soon(self._handle, connection, request)
            return
        result = client.gateway.translate(request, self._find_queue, self.now_ns())
        if result is not True:
            self._broker.spawn("sqs.request", self._serve(connection, client, request, result))
            return
        self._is_resuming = True
        try:
            connection.finish(False)
        finally:
            self._is_resuming = False

    async def _serve(
        self,
        connection: Connection,
        client: _Client,
        request: Request,
        rejection: tuple[str, bytes] | bool,
    ) -> None:
        """Respond to a request that the gateway has not replaced."""
        gateway, headers = client.gateway, dict(request.headers)
        host = headers.get(b"host", b"localhost").decode("latin-1")
        principal = None if connection.guard is None else connection.guard.principal
        is_plain = principal is None or is_plain_host(host, client.local, self._plain_hosts)
        scheme = (
            "https"
            if self._has_tls or is_proxied_https(request.headers) or not is_plain
            else "http"
        )
        address = connection.peer[0]
        if principal is None and _is_falsely_local(address, headers):
            address = _UNKNOWN_ADDRESS
        call = Call(
            broker=self._broker,
            connect=self._edge.connect,
            caller=Caller(principal, address),
            endpoint=f"{scheme}://{host}",
            region=sqs_region(request),
        )
        try:
            if isinstance(rejection, tuple):
                response = await self._confirm_rejection(call, gateway, request, *rejection)
            elif (target := headers.get(b"x-amz-target")) is None:
                is_identity = b"Action=GetCallerIdentity" in request.body.split(b"&", 2)
                status, body = (200, _CALLER_IDENTITY) if is_identity else (400, _XML_ERROR)
                response = self._encode(status, b"text/xml", body)
            else:
                result = await _run_action(call, target.decode("latin-1"), request.body)
                response = gateway.encode_result(request, orjson.dumps(result), self.now_ns())
        except SqsError as error:
            response = gateway.encode_error(request, error.name, str(error), self.now_ns())
        except SprawlError as error:
            if isinstance(error, NotAllowed) and connection.guard is not None:
                connection.guard.record_denial(request.method, request.path, error)
            response = self._encode_problem(error)
        except Exception:  # noqa: BLE001 # a task that fails would stop the node
            _log.exception("an SQS request failed")
            response = self._encode_problem(InternalError("the request failed; see the node's log"))
        if response is not None:
            connection.write(response)
        is_last = not request.keep_alive or request.http_version == "1.0"
        connection.finish(is_last and response is not None)

    async def _confirm_rejection(
        self, call: Call, gateway: SqsGateway, request: Request, name: str, response: bytes
    ) -> bytes | None:
        """Return the response to a rejected request, or None if it was replaced after all.

        This node may not know a new queue yet, and must not reveal one to a caller without rights.
        """
        if not name:
            return response
        stored = (await call.queue(name)).config.sqs
        assert stored is not None
        queue = self._native_queue(name, stored.attributes)
        result = gateway.translate(request, lambda _: queue, self.now_ns())
        return result[1] if isinstance(result, tuple) else None

    def _encode_problem(self, error: SprawlError) -> bytes:
        """Encode an error as the HTTP API does. The gateway then translates it."""
        problem = error_response(error, "problem", instance="", request_id="")
        return self._encode(problem.status_code, b"application/problem+json", bytes(problem.body))

    def _encode(self, status: int, content_type: bytes, body: bytes) -> bytes:
        headers = [(b"Content-Type", content_type), (b"Content-Length", b"%d" % len(body))]
        return head(status, headers, self._dates.at(self.now_ns())) + body


def _is_falsely_local(address: str, headers: dict[bytes, bytes]) -> bool:
    """Return whether a request from this node's host came through a proxy or from a web page.

    A host-only operation checks only its caller's address, which must then not be a loopback one.
    """
    try:
        require_local_host(address)
    except NotAllowed:
        return False
    try:
        check_local(address, {k.decode("latin-1"): v.decode("latin-1") for k, v in headers.items()})
    except NotAllowed:
        return True
    return False


async def _run_action(call: Call, target: str, body: bytes) -> Result:
    action = target.removeprefix("AmazonSQS.")
    if action in ("AddPermission", "RemovePermission"):
        message = "Sprawl has no policies; give each client a token with its rights"
        raise SqsError("UnsupportedOperation", message)
    if action == target or action not in ACTIONS:
        raise SqsError("InvalidAction", f"{target[:100]!r} is not an action of SQS")
    fields, handler = ACTIONS[action]
    try:
        request = msgspec.json.decode(body, type=cast("Any", prepared(fields)))
    except msgspec.ValidationError as error:
        if "missing required field" in str(error):
            raise SqsError("MissingRequiredParameterException", str(error)) from None
        raise invalid(str(error)[:200]) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise SqsError("SerializationException", f"malformed request: {error}") from None
    return await handler(call, request)
