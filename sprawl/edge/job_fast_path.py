"""Run the handlers of plain ``:status``, ``:cancel`` and ``:steps`` requests without ASGI.

The handler starts at once, so a request that needs no I/O is answered without a pass of the event loop.
The ASGI application gets every request that waits, is unusual or is not authenticated.
"""

import asyncio
import logging
import re
from collections.abc import Callable, Iterator
from typing import Final
from urllib.parse import unquote

from starlette.datastructures import Headers, QueryParams
from starlette.responses import Response

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.leadership_check import confirm_slot_table, depends_on_replicated_state
from sprawl.broker.operation_table.permissions import authorize
from sprawl.edge.audit import is_audited, run_audited
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.request.call import Call, Context
from sprawl.edge.request.endpoint import Endpoint
from sprawl.edge.request.ignored_input import WARNING_HEADER, encode_warnings
from sprawl.edge.request.paths import normalize_path
from sprawl.edge.streams.transaction_fast_path import JSON_RESPONSE, UNUSUAL_HEADER_PREFIXES
from sprawl.edge.transport.response_headers import DateCache
from sprawl.errors import InternalError, NotAllowed, SprawlError, Unavailable
from sprawl.limits import KIB

_log: Final = logging.getLogger("sprawl.edge")
_PATH: Final = re.compile(
    r"/v1/(?:messages/([\w.~%:@-]+):(status|cancel)|subscriptions/([\w.-]+):(steps))", re.ASCII
)
_ENDPOINTS: Final = {
    path.rpartition(":")[2]: next(one for one in ENDPOINTS if one.path == f"/v1/{path}")
    for path in ("messages/{id}:status", "messages/{id}:cancel", "subscriptions/{name}:steps")
}
_STATUS_PARAMETERS: Final = frozenset({"topic", "subscription", "idempotency_key"})
_NO_QUERY: Final = QueryParams()
_BODY_BYTES_MAX: Final = 64 * KIB


class JobFastPath:
    """Handles such requests for one port. ``reject`` writes an error response."""

    def __init__(
        self,
        context: Context,
        *,
        reject: Callable[[Connection, str, SprawlError], None],
        request_ids: Iterator[str],
    ) -> None:
        self._context: Final = context
        self._reject: Final = reject
        self._request_ids: Final = request_ids
        self._date_header_cache: Final = DateCache()
        self._tasks: Final[dict[Connection, asyncio.Task[None]]] = {}
        self._is_starting = False

    def handle(self, connection: Connection, request: ParsedRequest) -> bool:
        """Take responsibility for a request. Return False if the application must handle it."""
        # A response dispatches the next pipelined request, which must not occupy the event loop.
        if self._is_starting or (match := _PATH.fullmatch(path := request.path)) is None:
            return False
        endpoint, guard, headers = (
            _ENDPOINTS[match[2] or match[4]],
            connection.guard,
            request.headers,
        )
        is_plain = request.keep_alive and request.http_version == "1.1"
        if not is_plain or request.method != endpoint.method or (guard and guard.error):
            return False
        for name, value in headers:
            if name.startswith(UNUSUAL_HEADER_PREFIXES) or (
                name == b"content-type" and value != b"application/json"
            ):
                return False
        raw_query, body = request.query, request.body
        query = QueryParams(raw_query) if raw_query else _NO_QUERY
        if endpoint.method == "POST":
            if raw_query or len(body) > _BODY_BYTES_MAX:
                return False
        elif body or (raw_query and not _STATUS_PARAMETERS.issuperset(query)):
            return False
        call = Call(
            context=self._context,
            method=endpoint.method,
            url_path=normalize_path(path.encode()),
            path={"name": match[3]} if match[3] else {"id": unquote(match[1])},
            query=query,
            raw_query=raw_query,
            headers=Headers(raw=headers),
            body=body,
            peer=connection.peer[0],
            guard=guard,
            request_id=next(self._request_ids),
        )
        self._is_starting = True
        try:
            work = self._serve(connection, path, endpoint, call)
            task = asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True)
        finally:
            self._is_starting = False
        if not task.done():
            self._tasks[connection] = task
        return True

    def disconnected(self, connection: Connection) -> None:
        """Cancel the request of a client that has disconnected."""
        if (task := self._tasks.pop(connection, None)) is not None:
            task.cancel()

    async def _serve(
        self, connection: Connection, path: str, endpoint: Endpoint, call: Call
    ) -> None:
        broker = self._context.broker
        table_epoch = broker.view.cluster.table_epoch
        result: Response | SprawlError
        try:
            if call.guard is not None:
                authorize(call.guard.principal, endpoint.permission, call.path, broker.delivery)
            assert endpoint.handler is not None
            work = run_audited(endpoint, call) if is_audited(endpoint) else endpoint.handler(call)
            result = work if isinstance(work, Response) else await work
        except SprawlError as error:
            result = error
            if call.guard is not None and isinstance(error, NotAllowed):
                call.guard.record_denial(call.method, call.url_path, error)
            try:
                if depends_on_replicated_state(error):
                    await confirm_slot_table(broker.view, broker.peers, table_epoch)
            except Unavailable as stale:
                result = stale
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception("request failed", extra={"path": path, "request_id": call.request_id})
            result = InternalError("internal error; see the node's log for details")
        self._tasks.pop(connection, None)
        if isinstance(result, SprawlError):
            self._reject(connection, path, result)
            return
        status = b"200 OK"
        if call.warnings:
            status += f"\r\n{WARNING_HEADER}: {encode_warnings(call.warnings)}".encode("latin-1")
        date = self._date_header_cache.at(broker.view.now_ns())
        connection.write(JSON_RESPONSE % (status, date, len(result.body), result.body))
        connection.finish(False)
