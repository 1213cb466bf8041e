"""Measure this node's load and detect its problems, for status pages and for its peers."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from sprawl import background
from sprawl.broker.outcomes.losses import outcome_problems
from sprawl.cluster.balance import Meter
from sprawl.cluster.load import Load
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.log.recovery.discarded_transactions import describe_discarded
from sprawl.metrics.limit_usage import LimitMonitor
from sprawl.metrics.registry import counter
from sprawl.node.node_clock import NodeClock
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.delivery import Delivery
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.settings.shared import shared_settings
from sprawl.system.clock import SECOND_NS

if TYPE_CHECKING:
    from sprawl._native import Engine
    from sprawl.cloud.tier import CloudTier
    from sprawl.edge.transport.tls_certificate import ServerCertificate
    from sprawl.node.wiring.replica_storage import ReplicaStorage
    from sprawl.predictor.capacity.monitor import CapacityMonitor
    from sprawl.predictor.slots import SlotForecasts
    from sprawl.security import Certificates
    from sprawl.security.connection_limits import ConnectionCaps

_DISCARDED_COMMIT_WARNING_S: Final = 86_400


class LoadReporter:
    """Builds this node's load report. The public attributes are set once their sources exist."""

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        delivery: Delivery,
        *,
        clock: NodeClock,
        caps: ConnectionCaps,
        authenticator: RuleAuthenticator | None,
        server_certificate: ServerCertificate | None,
        peer_certificates: Certificates | None,
        forecasts: SlotForecasts | None,
        storage: ReplicaStorage | None,
        cloud: CloudTier | None,
    ) -> None:
        self.limits = LimitMonitor()
        self.invalid_subscription: Callable[[], str] = str
        self.describe_kept_jobs: Callable[[], str] = str
        self.capacity: CapacityMonitor | None = None
        self.has_discarded_commit = False
        self.meter: Final = Meter(
            engine,
            context.view.clock,
            lambda: counter(engine.stats(), "messages_delivered"),
            context.view.system,
            forecasts,
            delivery.state.subscriptions.metrics.take_delivered,
        )
        self._view: Final = context.view
        self._shared_settings: Final = shared_settings(context.settings)
        self._engine: Final = engine
        self._clock: Final = clock
        self._caps: Final = caps
        self._authenticator: Final = authenticator
        self._server_certificate: Final = server_certificate
        self._certificates: Final = peer_certificates
        self._storage: Final = storage
        self._cloud: Final = cloud

    def current_load(self) -> Load:
        """Return the report, without the fields that the cluster components add."""
        bucket_state, bucket_error = ("", "") if self._cloud is None else self._cloud.fault()
        stats, sample, rates = self._engine.stats(), self._view.system(), self.meter.rates
        supervisor = background.current_supervisor()
        return Load(
            uptime_s=round(self._view.uptime_s(), 3),
            cpu_percent=sample.cpu_percent,
            process_cpu_percent=sample.process_cpu_percent,
            utilization_percent=sample.utilization_percent,
            memory_bytes=sample.resident_bytes,
            disk_percent=sample.disk_percent,
            connections=self._caps.count,
            messages_received=counter(stats, "messages_received"),
            messages_delivered=counter(stats, "messages_delivered"),
            requests_forwarded=counter(stats, "forwarded_requests"),
            clock=self._clock.report(),
            node_time_ns=self._clock.reported_ns(),
            appended_per_s=rates.appended_per_s,
            appended_bytes_per_s=rates.appended_bytes_per_s,
            delivered_per_s=rates.delivered_per_s,
            is_in_sync=self._engine.replicas.is_in_sync and self._view.state == "ready",
            kafka_address=self._view.kafka_address,
            kafka_listeners={
                one.name: one.advertised for one in self._view.kafka_listeners if one.name
            },
            rules_digest="" if self._authenticator is None else self._authenticator.digest,
            disk_state="" if self._storage is None else self._storage.disk_state,
            bucket_state=bucket_state,
            bucket_error=bucket_error,
            problems=self._problems(),
            lost_ranges=() if self._storage is None else self._storage.lost_ranges(),
            oldest_transaction_s=self._oldest_transaction_s(),
            limit_warnings=self.limits.warnings(is_idle=supervisor.idle.is_idle),
            invalid_subscription=self.invalid_subscription(),
            failing_tasks=supervisor.failing_tasks(),
            shared_settings=self._shared_settings,
            disk_full_in_s=None if self.capacity is None else self.capacity.disk_warning_s,
            certificate_expires_at_s=self._first_certificate_expiry_s(),
            version=self._view.version,
            supported_feature_level=SUPPORTED_FEATURE_LEVEL,
        )

    def certificate_expiries_s(self) -> Mapping[str, int]:
        """Return the Unix time at which this node's certificates, and their first CAs, expire."""
        ends_ns = {}
        for use, one in ("server", self._server_certificate), ("peer", self._certificates):
            if one is not None:
                ends_ns[use] = one.end_ns
                ends_ns[f"{use}_ca"] = one.first_authority.end_ns if one.first_authority else 0
        return {use: end_ns // SECOND_NS for use, end_ns in ends_ns.items() if end_ns}

    def _first_certificate_expiry_s(self) -> int | None:
        """Skip an expired CA, which is often left in a bundle and then causes no failure."""
        now_s, expiries = self._view.clock.now_ns() // SECOND_NS, self.certificate_expiries_s()
        ends_s = (end_s for use, end_s in expiries.items() if end_s > now_s or "_ca" not in use)
        return min(ends_s, default=None)

    def _problems(self) -> dict[str, str]:
        problems = {} if self._cloud is None else dict(self._cloud.problems())
        if self._storage is not None and (detail := self._storage.describe_large_catalogue()):
            problems["bucket_index_large"] = detail
        problems |= outcome_problems(self._engine, self._view.now_ns())
        if detail := self.describe_kept_jobs():
            problems["finished_jobs_kept"] = detail
        if self.has_discarded_commit and self._view.uptime_s() < _DISCARDED_COMMIT_WARNING_S:
            problems["commit_discarded"] = (
                "the last commit before the node's restart was incomplete or corrupt, "
                "and was discarded as a torn write"
            )
        if discarded := self._engine.transactions.discarded_transactions():
            more = f"; its log lists {len(discarded) - 1} more" if len(discarded) > 1 else ""
            problems["transaction_discarded"] = (
                describe_discarded(self._engine, discarded[0]) + more
            )
        if self._server_certificate and (detail := self._server_certificate.clients.describe()):
            problems["client_certificate_expiring"] = detail
        return problems

    def _oldest_transaction_s(self) -> float:
        now_ns = self._view.now_ns()
        found = self._engine.transactions.open_transactions()
        return (now_ns - min((one.started_ns for one in found), default=now_ns)) / 1e9
