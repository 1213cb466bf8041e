"""Serve plain ``POST /v1/transactions`` requests without a task.

This module only decodes requests and writes responses; ``sprawl.broker.atomic_publish`` runs them.
A large, unusual, denied or malformed request is passed to the application before any state changes.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.pacing import INLINE_BYTES_MAX
from sprawl.broker.transactions.receipts import TransactionResult
from sprawl.edge.request.transaction_receipts import encode_receipts
from sprawl.edge.transport.response_headers import DateCache
from sprawl.errors import InternalError, SprawlError
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX

_log: Final = logging.getLogger("sprawl.edge")

_PATH: Final = "/v1/transactions"
# The application checks these headers, or warns that it ignores them.
_UNUSUAL_HEADER_PREFIXES: Final = (
    b"origin",
    b"sec-fetch-site",
    b"sprawl",
    b"x-sprawl",
    b"if-match",
)
_JSON_RESPONSE: Final = (
    b"HTTP/1.1 %b\r\nDate: %b\r\nContent-Length: %d\r\nContent-Type: application/json\r\n\r\n%b"
)


class TransactionFastPath:
    """Handles the transactions of one port. ``reject`` writes an error response."""

    def __init__(
        self,
        publisher: AtomicPublisher,
        *,
        reject: Callable[[Connection, str, SprawlError], None],
        now_ns: Callable[[], int],
    ) -> None:
        self._publisher: Final = publisher
        self._reject: Final = reject
        self._now_ns: Final = now_ns
        self._date_header_cache: Final = DateCache()

    def handle(self, connection: Connection, request: ParsedRequest) -> bool:
        """Take responsibility for a request. Return False if the application must handle it."""
        if request.path != _PATH or request.method != "POST" or request.query:
            return False
        if len(request.body) > INLINE_BYTES_MAX:
            return False
        guard = connection.guard
        if not request.keep_alive or request.http_version != "1.1" or (guard and guard.error):
            return False
        key, prefer = None, ""
        for name, value in request.headers:
            if name == b"idempotency-key":
                if key is not None or not 1 <= len(value) <= IDEMPOTENCY_KEY_BYTES_MAX:
                    return False
                key = value.decode("latin-1")
            elif name == b"prefer":
                prefer = value.decode("latin-1")
            elif name.startswith(_UNUSUAL_HEADER_PREFIXES) or (
                name == b"content-type" and value != b"application/json"
            ):
                return False
        caller = Caller(None if guard is None else guard.principal, connection.peer[0])
        try:
            result = self._publisher.submit(request.body, key, caller, prefer)
        except SprawlError:
            return False
        result.add_done_callback(partial(self._respond, connection))
        return True

    def _respond(
        self,
        connection: Connection,
        done: asyncio.Future[TransactionResult],
    ) -> None:
        if done.cancelled():
            connection.close()
        elif (error := done.exception()) is None:
            result = done.result()
            status = b"200 OK\r\nSprawl-Duplicate: true" if result.is_duplicate else b"201 Created"
            body, date = encode_receipts(result), self._date_header_cache.at(self._now_ns())
            connection.write(_JSON_RESPONSE % (status, date, len(body), body))
            connection.finish(False)
        elif isinstance(error, SprawlError):
            self._reject(connection, _PATH, error)
        else:
            _log.error("request failed", exc_info=error, extra={"path": _PATH})
            internal = InternalError("internal error; see the node's log for details")
            self._reject(connection, _PATH, internal)
