"""The ASGI application that routes requests according to the endpoint table.

It responds with 404 and 405, applies the origin and access checks before calling a handler, and
formats errors for the route's API. HEAD works wherever GET does. Legacy routes accept a trailing
slash.
"""

import logging
import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Final

import orjson
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

from sprawl._hot.interfaces import Guard
from sprawl.broker.leadership_check import confirm_slot_table, depends_on_replicated_state
from sprawl.broker.operation_table.permissions import authorize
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
from sprawl.edge.request.query import flag
from sprawl.edge.transport.asgi import BODY, GUARD, TABLE_EPOCH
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
from sprawl.limits import KNOWN_PATHS_MAX
from sprawl.security.audit import record_denial

_log: Final = logging.getLogger("sprawl.edge")
_CACHED_PATH_LENGTH_MAX: Final = 256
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
        self._context = context
        self._request_ids = request_ids(context.broker.view.node_id)
        by_path: dict[str, dict[str, Endpoint]] = {}
        for endpoint in endpoints:
            methods = by_path.setdefault(endpoint.path, {})
            assert endpoint.method not in methods, f"{endpoint.method} {endpoint.path} twice"
            methods[endpoint.method] = endpoint
        routes = [
            Route(path, _PathEndpoint(self, methods))
            for path, methods in _most_specific_first(by_path)
        ]
        self._router = Router(routes, redirect_slashes=False, default=self._handle_unmatched_path)
        # Routes by exact path. This avoids the router's linear search over templates.
        self._route_cache: dict[str, tuple[_PathEndpoint, dict[str, str]]] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request (ASGI 3.0)."""
        path = normalize_path(scope["raw_path"])
        if path.endswith("/") and len(path) > 1 and not path.startswith("/v1"):
            path = path.rstrip("/") or "/"
        scope["path"] = path
        known = self._route_cache.get(path)
        if known is None:
            await self._router(scope, receive, send)
            return
        endpoint, scope["path_params"] = known
        await endpoint(scope, receive, send)

    def __contains__(self, path: str) -> bool:
        return path in self._route_cache

    def remember(self, path: str, endpoint: _PathEndpoint, values: dict[str, str]) -> None:
        """Cache a short path's endpoint and path parameter ``values``. A full cache is cleared."""
        if len(path) <= _CACHED_PATH_LENGTH_MAX:
            if len(self._route_cache) >= KNOWN_PATHS_MAX:
                self._route_cache.clear()
            self._route_cache[path] = endpoint, values

    async def respond(self, methods: dict[str, Endpoint], request: Request) -> Response:
        """Call the handler for the request's method and return its response or error response."""
        request_id = next(self._request_ids)
        first = next(iter(methods.values()))
        error_format: ErrorFormat = first.error_format
        try:
            reject_escaped_literals(request.scope["raw_path"], first.path)
            endpoint = _endpoint_for(methods, request.method)
            error_format = endpoint.error_format
            call = await _authorize_and_read_call(endpoint, request, self._context, request_id)
            if is_audited(endpoint):
                return _with_warnings(await run_audited(endpoint, call), endpoint, call)
            assert endpoint.handler is not None
            response = endpoint.handler(call)
            if not isinstance(response, Response):
                response = await response
            return _with_warnings(response, endpoint, call)
        except _MethodNotAllowed as rejected:
            error: SprawlError = _login_error(request) or rejected.error
            return self._reject(error, error_format, request, request_id, allow=rejected.allow)
        except SprawlError as raised:
            error = await self._confirm_error(raised, request.scope)
            return self._reject(error, error_format, request, request_id)
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception(
                "request failed",
                extra={"path": request.url.path, "request_id": request_id},
            )
            internal = InternalError("internal error; see the node's log for details")
            return self._reject(internal, error_format, request, request_id)

    async def _confirm_error(self, error: SprawlError, scope: Scope) -> SprawlError:
        """Return ``error``, or a retryable one if it may result from a deposed leader's state."""
        # Redrives use generic error codes, which other routes use for a node's local state.
        is_of_subscription = scope["path"].startswith("/v1/subscriptions/")
        if depends_on_replicated_state(error) or (
            is_of_subscription and isinstance(error, NotFound | Conflict)
        ):
            broker = self._context.broker
            epoch = scope.get("extensions", {}).get(TABLE_EPOCH, broker.view.cluster.table_epoch)
            try:
                await confirm_slot_table(broker.view, broker.peers, epoch)
            except Unavailable as stale:
                return stale
        return error

    async def _handle_unmatched_path(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        if self._context.is_health_port:
            static = health_port_response(request, self._context.broker.view.http_port)
        else:
            static = await console_response(request)
        if static:
            await static(scope, receive, send)
            return
        path: str = scope["path"]
        error_format: ErrorFormat = "problem" if path.startswith("/v1") else "legacy"
        error = _login_error(request) or NotFound(f"no endpoint matches {path[:256]!r}")
        response = self._reject(error, error_format, request, next(self._request_ids))
        await response(scope, receive, send)

    def _reject(
        self,
        error: SprawlError,
        error_format: ErrorFormat,
        request: Request,
        request_id: str,
        allow: str | None = None,
    ) -> Response:
        if isinstance(error, NotAllowed) or error is _login_error(request):
            guard = _connection_guard(request)
            record_denial(
                user=None if guard is None else guard.principal.name,
                address=request.client.host if request.client else "",
                method=request.method,
                path=request.scope["path"],
                status=error.status,
                reason=error.detail,
            )
        path = request.scope["raw_path"].decode("latin-1")[:1024]
        if error.retryable and event_source.follows_output(path, request.headers.raw):
            return event_source.empty_stream()
        return error_response(
            error, error_format, instance=path, request_id=request_id, allow=allow
        )


class _PathEndpoint:
    """The ASGI application of one path."""

    def __init__(self, application: Application, methods: dict[str, Endpoint]) -> None:
        self._application = application
        self._methods = methods

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        if scope["path"] not in self._application:
            self._application.remember(scope["path"], self, scope["path_params"])
        response = await self._application.respond(self._methods, request)
        await response(scope, receive, send)


class _MethodNotAllowed(Exception):
    def __init__(self, error: SprawlError, allow: str) -> None:
        super().__init__(error.detail)
        self.error = error
        self.allow = allow


def _endpoint_for(methods: dict[str, Endpoint], method: str) -> Endpoint:
    wanted = "GET" if method == "HEAD" and "HEAD" not in methods else method
    endpoint = methods.get(wanted)
    if endpoint is not None and endpoint.handler is not None:
        return endpoint
    allowed = set(methods) | ({"HEAD"} if "GET" in methods else set())
    allow = ", ".join(sorted(allowed))
    detail = f"method {method[:32]} is not one of {allow}"
    raise _MethodNotAllowed(InvalidRequest(detail, code="method_not_allowed"), allow)


def _connection_guard(request: Request) -> Guard | None:
    guard: Guard | None = request.scope.get("extensions", {}).get(GUARD)
    return guard


def _login_error(request: Request) -> SprawlError | None:
    guard = _connection_guard(request)
    return None if guard is None else guard.error


async def _authorize_and_read_call(
    endpoint: Endpoint, request: Request, context: Context, request_id: str
) -> Call:
    peer = request.client.host if request.client is not None else ""
    parameters = decode_parameters(request.path_params)
    if request.method not in SAFE_METHODS:
        check_origin(request.headers, context.cors_origins)
    if (guard := _connection_guard(request)) is not None:
        if guard.error is not None and endpoint.permission != "public":
            raise guard.error
        parts = endpoint.permission_parts
        authorize(guard.principal, endpoint.permission, parameters, context.broker.delivery, parts)
    elif endpoint.guard == "local":
        check_local(peer, request.headers)
    # The server passes the whole body in one message. ``request.body()`` would keep a reference.
    body: bytes = (await request.receive())["body"]
    if len(body) > endpoint.body_bytes_max:
        raise TooLarge(f"body of {len(body)} bytes exceeds {endpoint.body_bytes_max}")
    if endpoint.error_format == "problem" and endpoint.implementation == "python":
        _reject_unexpected_input(endpoint, request, body)
    elif request.method not in SAFE_METHODS and flag(request.query_params, "dry_run"):
        # The legacy API ignores unknown parameters, so it would apply the change.
        raise InvalidRequest("the legacy API has no dry_run; use /v1", code="invalid_parameter")
    return Call(
        context=context,
        method=request.method,
        url_path=request.scope["path"],
        path=parameters,
        query=request.query_params,
        raw_query=request.scope["query_string"],
        headers=request.headers,
        body=body,
        peer=peer,
        guard=guard,
        request_id=request_id,
        response_body=request.scope.get("extensions", {}).get(BODY),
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


def _reject_unexpected_input(endpoint: Endpoint, request: Request, body: bytes) -> None:
    known = {p.name for p in endpoint.parameters if p.where == "query"}
    is_open = endpoint.name == "check_read"  # header.<name>= filters are open-ended
    for name in request.query_params:
        if name not in known and not (is_open and name.startswith("header.")):
            allowed = ", ".join(sorted(known)) or "none"
            raise InvalidRequest(
                f"unknown parameter {name[:64]!r}; allowed parameters: {allowed}",
                code="invalid_parameter",
            )
    # Many HTTP libraries send an empty object or null with every POST.
    if body and endpoint.request is None and not _EMPTY_JSON_REGEX.fullmatch(body):
        raise InvalidRequest(
            f"{endpoint.method} on this path does not accept a body", code="bad_request"
        )
    if body and endpoint.request is not None:
        _check_json_type(request.headers)


def _check_json_type(headers: Headers) -> None:
    given = headers.get("content-type", "application/json")
    if given.partition(";")[0].strip().lower() not in _JSON_TYPES:
        raise InvalidRequest(
            f"content type {given[:128]!r} must be application/json (curl: --json)",
            code="unsupported_media_type",
        )


def _most_specific_first(
    by_path: dict[str, dict[str, Endpoint]],
) -> Iterator[tuple[str, dict[str, Endpoint]]]:
    """Order ``{name}:verb`` templates first, so that ``{name}`` does not capture the verb."""
    return iter(sorted(by_path.items(), key=lambda item: "}:" not in item[0]))
