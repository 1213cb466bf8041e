"""The request object and shared dependencies that HTTP handlers receive."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec import Struct
from starlette.responses import Response

from sprawl._hot.interfaces import Guard
from sprawl._native import Engine
from sprawl.broker.effects.confirmation import Confirmation
from sprawl.broker.effects.model import Effect, Effects
from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.messages.lookup import FoundMessage, SearchScope, await_message, find_message
from sprawl.broker.node_view import NodeView
from sprawl.broker.operation_table.execution import execute, preview
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.common.engine_types import Stats
from sprawl.edge.request.query import QueryParams, flag
from sprawl.edge.transport.exchange import Exchange
from sprawl.edge.transport.history_watch import HistoryWatches
from sprawl.edge.transport.loopback import Connect
from sprawl.edge.transport.request_headers import Headers
from sprawl.security.principal import Principal


@dataclass(frozen=True, slots=True)
class ListenerStats:
    """Latency histograms by stage (bucket counts, sum in ns) and the open connection count."""

    stages: Mapping[str, tuple[list[int], int]] = field(default_factory=dict)
    connections_count: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The dependencies of one port's handlers. ``openapi`` returns the OpenAPI document as JSON."""

    broker: LocalBroker
    connect: Connect
    openapi: Callable[[], bytes]
    histories: HistoryWatches
    listener_stats: Callable[[], ListenerStats] = ListenerStats
    is_health_port: bool = False
    # The URL scheme of the HTTP port.
    scheme: str = "http"
    cors_origins: tuple[str, ...] = ()

    def stats(self) -> Stats:
        """Collect the metrics of the engine, subscriptions, listeners and storage tiers."""
        broker = self.broker
        stats, ports = broker.engine.stats(), self.listener_stats()
        counters = (
            stats["counters"] | broker.delivery.metrics.counters | broker.consumers.push.counters()
        )
        gauges = {
            **stats["gauges"],
            **broker.delivery.gauges(),
            **broker.consumers.push.gauges(),
            "connections": ports.connections_count,
            "clock_suspect": int(broker.view.clock_state().is_suspect),
        }
        transactions = broker.producers.transactions.coordinator.stats()
        counters |= {
            "transactions_committed": transactions.committed_total,
            "transactions_aborted": transactions.aborted_total,
            "transactions_timed_out": transactions.timed_out_total,
        }
        gauges["transactions_open"] = transactions.open_count
        gauges["transaction_oldest_age_seconds"] = transactions.oldest_age_ms // 1000
        gauges |= broker.job_batches.gauges()
        gauges |= broker.producers.transactions.keys.gauges()
        stages = {**ports.stages, "publish": broker.engine.activity.publish_latency()}
        if broker.tiers.disk is not None:
            disk = broker.tiers.disk.stats()
            stages["commit"] = (list(disk.commit_counts), disk.commit_sum_ns)
            counters |= disk.counters()
            gauges |= disk.gauges()
        if broker.tiers.cloud is not None:
            cloud = broker.tiers.cloud.stats()
            counters |= cloud.counters()
            gauges |= cloud.gauges()
            overdue_s = int(cloud.lag_s) - int(broker.view.settings.disk_to_cloud_age)
            gauges["cloud_overdue_seconds"] = max(0, overdue_s)
        return {
            "counters": counters,
            "gauges": gauges,
            "histograms": {name: counts for name, (counts, _) in stages.items()},
            "sums_ns": {name: total for name, (_, total) in stages.items()},
        }


class Changed[Document](NamedTuple):
    """The result of an endpoint that has a preview, whether or not it was applied.

    All but the ``requested`` effects are also warnings. ``status`` replaces the endpoint's default.
    """

    effects: Effects
    document: Document
    status: int | None = None
    requested: Iterable[Effect] = ()


class Call(Struct, kw_only=True):
    """A fully read HTTP request.

    ``url_path`` is percent-encoded, and ``path`` contains its decoded parameters. ``peer`` is the
    client's address, or empty if unknown.
    ``response_body`` allows direct writes to a streaming response once it has started. Handlers
    add to ``warnings`` when they ignore part of the request. ``acting_as`` replaces the caller, as
    the issuer of a job's ticket does.
    """

    context: Context
    method: str
    url_path: str
    path: dict[str, str]
    query: QueryParams
    raw_query: bytes
    headers: Headers
    body: bytes
    peer: str
    request_id: str
    response_body: Exchange
    guard: Guard | None = None
    warnings: list[str] = []
    acting_as: Principal | None = None

    @property
    def principal(self) -> Principal | None:
        """The caller, or None if authentication is off."""
        return self.acting_as or (None if self.guard is None else self.guard.principal)

    @property
    def client_name(self) -> str:
        """The name for the client's limits: its credential, or else its address."""
        return self.peer if self.principal is None else self.principal.name

    @property
    def caller(self) -> Caller:
        """The caller with its address, for an operation."""
        return Caller(self.principal, self.peer)

    @property
    def broker(self) -> LocalBroker:
        """The node's services."""
        return self.context.broker

    @property
    def engine(self) -> Engine:
        """The storage engine."""
        return self.broker.engine

    @property
    def view(self) -> NodeView:
        """The node's identity, settings and state."""
        return self.broker.view

    def execution(self) -> Execution:
        """Return the context in which an operation runs for this client."""
        return Execution(
            self.context.broker, Caller(self.principal, self.peer), warnings=self.warnings
        )

    async def run[Result](self, operation: Operation[Result]) -> Result:
        """Authorize and run an operation for this client."""
        return await self._run(self.execution(), operation)

    async def change[Result](self, operation: Operation[Result]) -> Changed[Result | None]:
        """Preview a change on this node and, unless this is a dry run, apply it."""
        execution, result = self.execution(), None
        execution.confirmation = self.confirmation
        effects = await preview(execution, operation)
        if self.may_apply(effects):
            execution.confirmed = None if execution.confirmation is None else effects
            result = await self._run(execution, operation)
        return Changed(effects, result, execution.status)

    def _run[Result](self, execution: Execution, operation: Operation[Result]) -> Awaitable[Result]:
        if OPERATIONS[type(operation)].runs_with_http_handler:
            return execute(execution, operation)
        return self.broker.operations.run(operation, execution.caller)

    @property
    def confirmation(self) -> Confirmation | None:
        """The preview that the caller has confirmed, if any. Raises InvalidRequest."""
        text = self.query.get("confirm")
        return None if text is None or flag(self.query, "dry_run") else Confirmation.decode(text)

    @property
    def needs_preview(self) -> bool:
        """Whether the effects must be known before the change: in a dry run, or to check them."""
        return flag(self.query, "dry_run") or "confirm" in self.query

    def may_apply(self, effects: Effects) -> bool:
        """Return False for a dry run. Raises Conflict if the effects exceed the confirmed ones."""
        if (confirmation := self.confirmation) is not None:
            confirmation.check(effects)
        return not flag(self.query, "dry_run")

    def take_body(self) -> bytes:
        """Return the body and release it. A handler that waits must not keep it in memory."""
        body, self.body = self.body, b""
        return body

    async def find_message(self, message_id: str, scope: SearchScope | None = None) -> FoundMessage:
        """Find a message that the caller may read. Raises as ``lookup.find_message`` does."""
        search = partial(
            self.broker.storage.search.find_newest, patterns=scope.patterns if scope else None
        )
        find = partial(
            find_message, self.engine, self.broker.disk_waits, message_id, self.principal
        )
        return await await_message(self.engine, partial(find, search, scope))


Handler = Callable[[Call], Response | Awaitable[Response]]
"""A function or coroutine that returns the response to a call or raises ``SprawlError``."""
