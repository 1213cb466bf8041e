"""Apply the partition and storage quotas of users across the cluster.

The engine measures topics and rejects requests. The coordinator adds up the bytes of all leaders,
and reserves the partitions of concurrent changes. See ``docs/design/quotas.md``.
"""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, Literal, NamedTuple

from sprawl import jobs
from sprawl.broker.engine import Engine
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.topics import ExchangeStoredBytes, ReservePartitions
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.stored_bytes import StoredBytesTotals
from sprawl.errors import SprawlError
from sprawl.features import Feature
from sprawl.limits import PARTITIONS_MAX
from sprawl.security.topic_quotas import TopicQuota

_INTERVAL_S: Final = 1
# Ends the reservation of a leader that fails during a change.
_RESERVATION_TTL_S: Final = 30


class TopicUsage(NamedTuple):
    """The totals of the topics that count against a quota."""

    partitions: int
    stored_bytes: int


class TopicQuotas:
    """The topic quotas of one node. ``by_user`` has those that are set."""

    def __init__(self, engine: Engine, view: NodeView, router: OperationRouter) -> None:
        self._engine: Final = engine
        self._node_view: Final = view
        self._router: Final = router
        self.by_user: Final[dict[str, TopicQuota]] = {}
        self._sequence = 0
        self._needs_full_exchange = True
        # On the coordinator: the partition counts by topic with their expiry, and the stored bytes.
        self._reservations: dict[str, tuple[int, float]] = {}
        self._totals: Final = StoredBytesTotals()

    def set_quota(self, user: str, quota: TopicQuota | None) -> None:
        """Set or remove a user's quota."""
        self._needs_full_exchange |= quota != self.by_user.get(user)
        if quota is not None:
            self.by_user[user] = quota
            self._engine.quota_put(user, *quota)
        elif self.by_user.pop(user, None) is not None:
            self._engine.quota_remove(user)

    def usage(self, user: str) -> TopicUsage | None:
        """Return a user's usage in the whole cluster, or None if it has no topic quota."""
        used = self._engine.quota_usage(user) if user in self.by_user else None
        return None if used is None else TopicUsage(*used)

    def highest_percent(self, field: Literal["partitions", "stored_bytes"]) -> tuple[int, str]:
        """Return the highest usage of one kind of quota, and its user."""
        percents = (
            (100 * getattr(self.usage(user), field) // limit, f"credential {user}")
            for user, quota in self.by_user.items()
            if (limit := getattr(quota, field))
        )
        return max(percents, default=(0, ""))

    def check_partitions(self, topic: str, count: int) -> None:
        """Raise RateLimited unless a topic may have ``count`` partitions."""
        if self.by_user:
            self._engine.quota_admit_partitions(topic, count, [])

    @asynccontextmanager
    async def reserve_partitions(self, topic: str, count: object) -> AsyncIterator[None]:
        """Reserve the partitions of a topic while it is created or grows. Raises RateLimited."""
        if not (isinstance(count, int) and self._needs_reservation(topic, count)):
            yield
            return
        await self._router.run(ReservePartitions(topic, count))
        try:
            yield
        finally:
            # Otherwise the reservation expires.
            with suppress(SprawlError):
                await self._router.run(ReservePartitions(topic, 0))

    async def run(self) -> None:
        """Keep the stored bytes current, until cancelled."""
        await jobs.every("broker.topic-quotas", _INTERVAL_S, self._refresh_stored_bytes)

    def serve_reservation(self, request: ReservePartitions) -> None:
        """Add or end a reservation on the coordinator. Raises RateLimited."""
        now_s = time.monotonic()
        others = {
            topic: (count, expires_s)
            for topic, (count, expires_s) in self._reservations.items()
            if topic != request.topic and expires_s > now_s
        }
        if request.count:
            reserved = [(topic, count) for topic, (count, _) in others.items()]
            self._engine.quota_admit_partitions(request.topic, request.count, reserved)
            others[request.topic] = request.count, now_s + _RESERVATION_TTL_S
        self._reservations = others

    def serve_exchange(self, request: ExchangeStoredBytes) -> dict[str, int] | None:
        """Store a node's report on the coordinator, and return the total of the other nodes."""
        return self._totals.exchange(request, time.monotonic())

    def _needs_reservation(self, topic: str, count: int) -> bool:
        if not (self.by_user and self._engine.quota_limits_partitions(topic)):
            return False
        _, current = self._engine.topic_id_and_partitions(topic) or (0, 0)
        is_supported = self._node_view.cluster.supports(Feature.TOPIC_QUOTAS)
        return is_supported and current < count <= PARTITIONS_MAX

    async def _refresh_stored_bytes(self) -> None:
        if not self.by_user:
            return
        is_full = self._needs_full_exchange
        by_user = self._engine.quota_measure_bytes(is_full)
        if not self._node_view.cluster.supports(Feature.TOPIC_QUOTAS):
            self._needs_full_exchange = True
            return
        self._sequence += 1
        self._needs_full_exchange, remote = False, None
        report = ExchangeStoredBytes(self._node_view.node_id, by_user, self._sequence, is_full)
        try:
            remote = await self._router.run(report)
        finally:
            self._needs_full_exchange |= remote is None
        if remote is not None:
            self._engine.quota_set_remote_bytes(remote, is_full)
