"""Route the requests that Python handles according to the endpoint table.

The application responds with 404 and 405, applies the origin and access checks before calling a
handler, and formats errors for the route's API. HEAD works wherever GET does. Legacy routes accept a
trailing slash. Every request takes this one path, so it creates as few objects as it can.
"""

import asyncio
import logging
import re
from collections.abc import Iterable
from functools import cache
from typing import Final

import orjson
from starlette.responses import Response

from sprawl.broker.leadership_check import confirm_slot_table, depends_on_replicated_state
from sprawl.broker.operation_table.permissions import authorize
from sprawl.edge.access.cors import preflight_response
from sprawl.edge.access.origin import SAFE_METHODS, check_local, check_origin
from sprawl.edge.audit import is_audited, run_audited
from sprawl.edge.console import console_response, health_port_response
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.endpoints.openapi import document
from sprawl.edge.request import event_source
from sprawl.edge.request.call import Call, Context
from sprawl.edge.request.endpoint import Endpoint
from sprawl.edge.request.ignored_input import (
    WARNING_HEADER,
    encode_warnings,
    ignored,
    unknown_names,
    unused_headers,
)
from sprawl.edge.request.paths import decode_parameters, normalize_path, reject_escaped_literals
from sprawl.edge.request.problems import ErrorFormat, error_response, request_ids
from sprawl.edge.request.query import QueryParams, flag, parse_query
from sprawl.edge.request.routes import Methods, Routes
from sprawl.edge.transport.exchange import Exchange
from sprawl.edge.transport.request_headers import Headers
from sprawl.errors import (
    Conflict,
    InternalError,
    InvalidRequest,
    NotAllowed,
    NotFound,
    SprawlError,
    TooLarge,
    Unavailable,
)
from sprawl.security.audit import record_denial

_log: Final = logging.getLogger("sprawl.edge")
_JOB_PATHS: Final = ("/v1/messages/", "/v1/job-batches/")
_EMPTY_JSON_REGEX: Final = re.compile(rb"\s*+(?:\{\s*+\}|null)?\s*+")
_JSON_TYPES: Final = ("application/json",)


@cache
def openapi_bytes(version: str) -> bytes:
    """Return the OpenAPI document as JSON, building it on first use."""
    return orjson.dumps(document(ENDPOINTS, version), option=orjson.OPT_INDENT_2) + b"\n"


def build_app(context: Context) -> Application:
    """Build the application for one port. The health port serves only a subset of endpoints."""
    served = [e for e in ENDPOINTS if e.ports == "both" or not context.is_health_port]
    return Application(context, served)


class Application:
    """Routes each request to its handler and converts errors to responses."""

    def __init__(self, context: Context, endpoints: Iterable[Endpoint]) -> None:
        self._context: Final = context
        self._view: Final = context.broker.view
        self._request_ids: Final = request_ids(self._view.node_id)
        self._routes: Final = Routes(endpoints)

    async def respond(self, exchange: Exchange) -> Response:
        """Call the handler of a request, and return its response or an error response."""
        path = normalize_path(exchange.path)
        if path.endswith("/") and len(path) > 1 and not path.startswith("/v1"):
            path = path.rstrip("/") or "/"
        if exchange.method == "OPTIONS" and (
            preflight := preflight_response(exchange, self._context.cors_origins)
        ):
            return preflight
        if (route := self._routes.match(path)) is None:
            return await self._respond_without_route(exchange, path)
        methods, parameters = route
        request_id, table_epoch = next(self._request_ids), self._view.cluster.table_epoch
        # Until the method is known, any endpoint of the path provides the error format.
        endpoint, allow = next(iter(methods.values())), None
        try:
            reject_escaped_literals(exchange.path, endpoint.path)
            endpoint = _endpoint_for(methods, exchange.method)
            if self._must_yield(endpoint):
                await asyncio.sleep(0)
            call = self._authorize_and_read_call(endpoint, exchange, path, parameters, request_id)
            if is_audited(endpoint):
                return _with_warnings(await run_audited(endpoint, call), endpoint, call)
            assert endpoint.handler is not None
            response = endpoint.handler(call)
            if not isinstance(response, Response):
                response = await response
            return _with_warnings(response, endpoint, call)
        except _MethodNotAllowed as rejected:
            error, allow = _login_error(exchange) or rejected.error, rejected.allow
        except SprawlError as raised:
            error = await self._confirm_error(raised, path, table_epoch)
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception("request failed", extra={"path": path, "request_id": request_id})
            error = InternalError("internal error; see the node's log for details")
        try:
            return _reject(error, endpoint.error_format, exchange, path, request_id, allow=allow)
        finally:
            # The traceback refers to this frame, and the cycle would keep the body in memory.
            del error

    def _must_yield(self, endpoint: Endpoint) -> bool:
        """Return whether a handler must wait for the next iteration of the event loop.

        A read must see the publishes that were pipelined before it, which the end of the tick seals.
        A pipelined request starts inside the callback that sent the previous response, where a change
        could delete the topic or the subscription that the callback is using.
        """
        if endpoint.method in SAFE_METHODS:
            return self._context.broker.engine.is_dirty()
        return not (endpoint.is_routine or endpoint.path.startswith(_JOB_PATHS))

    def _authorize_and_read_call(
        self,
        endpoint: Endpoint,
        exchange: Exchange,
        path: str,
        parameters: dict[str, str],
        request_id: str,
    ) -> Call:
        context, connection = self._context, exchange.connection
        peer, headers = connection.peer[0], exchange.headers
        if "%" in path:
            parameters = decode_parameters(parameters)
        if is_unsafe := exchange.method not in SAFE_METHODS:
            check_origin(headers, context.cors_origins)
        if (guard := connection.guard) is not None:
            if guard.error is not None and endpoint.permission != "public":
                raise guard.error
            delivery, parts = context.broker.delivery, endpoint.permission_parts
            authorize(guard.principal, endpoint.permission, parameters, delivery, parts)
        elif endpoint.guard == "local":
            check_local(peer, headers)
        body = exchange.take_body()
        if len(body) > endpoint.body_bytes_max:
            raise TooLarge(f"body of {len(body)} bytes exceeds {endpoint.body_bytes_max}")
        query = parse_query(exchange.query) if exchange.query else {}
        if endpoint.error_format == "problem" and endpoint.implementation == "python":
            if exchange.query:
                _reject_unknown_parameters(endpoint, query)
            if body:
                _reject_unexpected_body(endpoint, headers, body)
        elif is_unsafe and flag(query, "dry_run"):
            # The legacy API ignores unknown parameters, so it would apply the change.
            raise InvalidRequest("the legacy API has no dry_run; use /v1", code="invalid_parameter")
        return Call(
            context=context,
            method=exchange.method,
            url_path=path,
            path=parameters,
            query=query,
            raw_query=exchange.query,
            headers=headers,
            body=body,
            peer=peer,
            guard=guard,
            request_id=request_id,
            response_body=exchange,
        )

    async def _confirm_error(self, error: SprawlError, path: str, table_epoch: int) -> SprawlError:
        """Return ``error``, or a retryable one if it may result from a deposed leader's state."""
        # Redrives use generic error codes, which other routes use for a node's local state.
        if depends_on_replicated_state(error) or (
            path.startswith("/v1/subscriptions/") and isinstance(error, NotFound | Conflict)
        ):
            try:
                await confirm_slot_table(self._view, self._context.broker.peers, table_epoch)
            except Unavailable as stale:
                return stale
        return error

    async def _respond_without_route(self, exchange: Exchange, path: str) -> Response:
        if self._context.is_health_port:
            static = health_port_response(exchange, path, self._view.http_port)
        else:
            static = await console_response(exchange)
        if static:
            return static
        error_format: ErrorFormat = "problem" if path.startswith("/v1") else "legacy"
        error = _login_error(exchange) or NotFound(f"no endpoint matches {path[:256]!r}")
        return _reject(error, error_format, exchange, path, next(self._request_ids))


class _MethodNotAllowed(Exception):
    def __init__(self, error: SprawlError, allow: str) -> None:
        super().__init__(error.detail)
        self.error = error
        self.allow = allow


def _endpoint_for(methods: Methods, method: str) -> Endpoint:
    wanted = "GET" if method == "HEAD" and "HEAD" not in methods else method
    endpoint = methods.get(wanted)
    if endpoint is not None and endpoint.handler is not None:
        return endpoint
    allowed = set(methods) | ({"HEAD"} if "GET" in methods else set())
    allow = ", ".join(sorted(allowed))
    detail = f"method {method[:32]} is not one of {allow}"
    raise _MethodNotAllowed(InvalidRequest(detail, code="method_not_allowed"), allow)


def _login_error(exchange: Exchange) -> SprawlError | None:
    guard = exchange.connection.guard
    return None if guard is None else guard.error


def _reject(
    error: SprawlError,
    error_format: ErrorFormat,
    exchange: Exchange,
    path: str,
    request_id: str,
    *,
    allow: str | None = None,
) -> Response:
    if isinstance(error, NotAllowed) or error is _login_error(exchange):
        guard = exchange.connection.guard
        record_denial(
            user=None if guard is None else guard.principal.name,
            address=exchange.connection.peer[0],
            method=exchange.method,
            path=path,
            status=error.status,
            reason=error.detail,
        )
    instance = exchange.path[:1024]
    if error.retryable and event_source.follows_output(instance, exchange.headers.raw):
        return event_source.empty_stream()
    return error_response(
        error, error_format, instance=instance, request_id=request_id, allow=allow
    )


def _with_warnings(response: Response, endpoint: Endpoint, call: Call) -> Response:
    warnings = call.warnings + unused_headers(call.headers.raw)
    # The ``/v1`` API rejects what the legacy API ignores.
    if call.raw_query and endpoint.is_legacy:
        known = [parameter.name for parameter in endpoint.parameters]
        warnings += unknown_names("query parameter", call.query, known)
    if endpoint.request is None and call.body.strip(b"{} \r\n"):
        warnings.append(ignored("request", "body"))
    if warnings:
        response.headers[WARNING_HEADER] = encode_warnings(warnings)
    return response


def _reject_unknown_parameters(endpoint: Endpoint, query: QueryParams) -> None:
    known = {p.name for p in endpoint.parameters if p.where == "query"}
    is_open = endpoint.name == "check_read"  # header.<name>= filters are open-ended
    for name in query:
        if name not in known and not (is_open and name.startswith("header.")):
            allowed = ", ".join(sorted(known)) or "none"
            raise InvalidRequest(
                f"unknown parameter {name[:64]!r}; allowed parameters: {allowed}",
                code="invalid_parameter",
            )


def _reject_unexpected_body(endpoint: Endpoint, headers: Headers, body: bytes) -> None:
    if endpoint.request is not None:
        given = headers.get("content-type", "application/json")
        if given.partition(";")[0].strip().lower() not in _JSON_TYPES:
            raise InvalidRequest(
                f"content type {given[:128]!r} must be application/json (curl: --json)",
                code="unsupported_media_type",
            )
    # Many HTTP libraries send an empty object or null with every POST.
    elif not _EMPTY_JSON_REGEX.fullmatch(body):
        raise InvalidRequest(
            f"{endpoint.method} on this path does not accept a body", code="bad_request"
        )
