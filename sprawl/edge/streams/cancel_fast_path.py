"""Serve plain ``POST /v1/messages/ID:cancel`` requests without ASGI or a task.

``sprawl.broker.operation_table.local_cancellation`` decides which messages qualify. The response and
the audit record are those of the ASGI application, which gets all other requests.
"""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import msgspec
import orjson
from msgspec import UNSET

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.effects.messages import cancel_effects
from sprawl.broker.operation_table.job_lookup import MessageTarget
from sprawl.broker.operation_table.local_cancellation import cancel_locally
from sprawl.broker.operations.requests.subscriptions import CancelResult
from sprawl.broker.services import BrokerServices
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.edge.schemas.cancellation import describe_cancellation
from sprawl.edge.schemas.explain import CancelRequest
from sprawl.edge.streams.transaction_fast_path import JSON_RESPONSE, UNUSUAL_HEADER_PREFIXES
from sprawl.edge.transport.response_headers import DateCache
from sprawl.errors import SprawlError
from sprawl.security import audit

_PREFIX: Final = "/v1/messages/"
_SUFFIX: Final = ":cancel"
_BODY_BYTES_MAX: Final = 1_024
_BODY_DECODER: Final = msgspec.json.Decoder(CancelRequest)


class _Pending(NamedTuple):
    """A cancellation that waits for its commit."""

    connection: Connection
    path: str
    user: str | None
    target: MessageTarget
    names: list[str]


class CancelFastPath:
    """Handles the cancellations of one port. ``reject`` writes an error response."""

    def __init__(
        self,
        broker: BrokerServices,
        *,
        reject: Callable[[Connection, str, SprawlError], None],
        request_ids: Iterator[str],
    ) -> None:
        self._broker: Final = broker
        self._reject: Final = reject
        self._request_ids: Final = request_ids
        self._date_header_cache: Final = DateCache()

    def handle(self, connection: Connection, request: ParsedRequest) -> bool:
        """Take responsibility for a request. Return False if the application must handle it."""
        path, guard = request.path, connection.guard
        if not path.endswith(_SUFFIX) or (guard and guard.error):
            return False
        principal = None if guard is None else guard.principal
        target = _parse(request)
        if target is None or (done := cancel_locally(self._broker, principal, target)) is None:
            return False
        user = None if principal is None else principal.name
        pending = _Pending(connection, path, user, target, done.names)
        done.written.add_done_callback(partial(self._await_commit, pending))
        return True

    def _await_commit(self, pending: _Pending, written: asyncio.Future[None]) -> None:
        if (error := written.exception()) is not None:
            self._fail(pending, error if isinstance(error, SprawlError) else leader_lost())
        else:
            broker = self._broker
            broker.disk_waits.when_synced(broker.engine.mark(), partial(self._respond, pending))

    def _respond(self, pending: _Pending, is_durable: bool) -> None:
        if not is_durable:
            self._fail(pending, leader_lost())
            return
        target = pending.target
        given = {"body.subscription": target.subscription, "body.topic": target.topic}
        self._audit(pending, "ok", {"status": 200}, {k: v for k, v in given.items() if v})
        results: dict[str, CancelResult] = dict.fromkeys(pending.names, "cancelled")
        effects = msgspec.to_builtins(list(cancel_effects(results)))
        fields = {**describe_cancellation(target.id, results), "dry_run": False, "effects": effects}
        body = orjson.dumps(fields, option=orjson.OPT_APPEND_NEWLINE)
        date = self._date_header_cache.at(self._broker.view.now_ns())
        pending.connection.write(JSON_RESPONSE % (b"200 OK", date, len(body), body))
        pending.connection.finish(False)

    def _fail(self, pending: _Pending, error: SprawlError) -> None:
        outcome = "unknown" if error.outcome == "unknown" else "failed"
        self._audit(pending, outcome, {"status": error.status, "reason": error.code}, {})
        self._reject(pending.connection, pending.path, error)

    def _audit(
        self, pending: _Pending, outcome: str, result: dict[str, object], body: dict[str, str]
    ) -> None:
        fields = audit.request_fields(
            pending.user, pending.connection.peer[0], "POST", pending.path
        )
        origin = {"node": self._broker.view.node_id, "request_id": next(self._request_ids)}
        audit.record("cancel_message", outcome, fields | result | origin | body)


def _parse(request: ParsedRequest) -> MessageTarget | None:
    """Return the target of a plain request, or None."""
    path, body = request.path, request.body
    is_plain = request.keep_alive and request.http_version == "1.1" and not request.query
    if not (is_plain and request.method == "POST" and path.startswith(_PREFIX)):
        return None
    for name, value in request.headers:
        if name.startswith(UNUSUAL_HEADER_PREFIXES) or (
            name == b"content-type" and value != b"application/json"
        ):
            return None
    if len(body) > _BODY_BYTES_MAX:
        return None
    try:
        fields = _BODY_DECODER.decode(body or b"{}")
    except ValueError:
        return None
    return MessageTarget(
        path[len(_PREFIX) : -len(_SUFFIX)],
        None if fields.topic is UNSET else fields.topic,
        None if fields.subscription is UNSET else fields.subscription,
    )
