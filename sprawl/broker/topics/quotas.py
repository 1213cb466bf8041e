"""Apply the partition and storage quotas of users across the cluster.

The engine measures topics and rejects requests. The coordinator adds up the bytes of all leaders,
and reserves the partitions of concurrent changes.

These quotas apply to topic patterns, whichever credential makes the request. A team could otherwise
avoid them by publishing with another token.

The coordinator keeps its state only in memory. While leaders change, a partition can briefly count
twice or not at all. Without a coordinator, a node keeps the last total.
"""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Final, Literal, NamedTuple

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.topics import ExchangeStoredBytes, ReservePartitions
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.quota_groups import QuotaGroups
from sprawl.broker.topics.stored_bytes import StoredBytesTotals
from sprawl.errors import SprawlError
from sprawl.limits import PARTITIONS_MAX, QUOTA_SERIES_MAX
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
        self._groups: Final = QuotaGroups()
        self.by_user: Final[Mapping[str, TopicQuota]] = self._groups.by_user
        self._sequence = 0
        self._needs_full_exchange = True
        # On the coordinator: the partition counts by topic with their expiry, and the stored bytes.
        self._reservations: dict[str, tuple[int, float]] = {}
        self._totals: Final = StoredBytesTotals()

    def set_quota(self, user: str, quota: TopicQuota | None) -> None:
        """Set or remove a user's quota."""
        if quota == (old := self.by_user.get(user)):
            return
        before = self._groups.strictest_users(old, quota)
        self._groups.put(user, quota)
        after = self._groups.strictest_users(old, quota)
        for name in before:
            if name not in after:
                self._engine.quotas.remove(name)
        for name in after:
            if name == user or name not in before:
                self._engine.quotas.put(name, *self.by_user[name])
        if not self.by_user:
            # The exchanges stop, so the totals of the other nodes become outdated.
            self._engine.quotas.set_remote_bytes({}, True)
            self._needs_full_exchange = True

    def usage(self, user: str) -> TopicUsage | None:
        """Return a user's usage in the whole cluster, or None if it has no topic quota."""
        measured = self._groups.strictest_users(self.by_user.get(user))
        used = self._engine.quotas.usage(measured[0]) if measured else None
        return None if used is None else TopicUsage(*used)

    def highest_percent(self, field: Literal["partitions", "stored_bytes"]) -> tuple[int, str]:
        """Return the highest usage of one kind of quota, and its user."""
        users = self._engine.quotas.fullest(1)[TopicUsage._fields.index(field)]
        if not users:
            return 0, ""
        used, limit = getattr(self.usage(users[0]), field), getattr(self.by_user[users[0]], field)
        return 100 * used // limit, f"credential {users[0]}"

    def users_with_series(self) -> list[str]:
        """Return the users to export as metrics: all, or else those closest to a limit."""
        if len(self.by_user) <= QUOTA_SERIES_MAX:
            return list(self.by_user)
        by_partitions, by_bytes = self._engine.quotas.fullest(QUOTA_SERIES_MAX // 2)
        return list(dict.fromkeys(by_partitions + by_bytes))

    def check_partitions(self, topic: str, count: int) -> None:
        """Raise RateLimited unless a topic may have ``count`` partitions."""
        if self.by_user:
            self._engine.quotas.admit_partitions(topic, count, [])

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
        await background.every("broker.topic-quotas", _INTERVAL_S, self._refresh_stored_bytes)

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
            self._engine.quotas.admit_partitions(request.topic, request.count, reserved)
            others[request.topic] = request.count, now_s + _RESERVATION_TTL_S
        self._reservations = others

    def serve_exchange(self, request: ExchangeStoredBytes) -> dict[str, int] | None:
        """Store a node's report on the coordinator, and return the total of the other nodes."""
        return self._totals.exchange(request, time.monotonic())

    def _needs_reservation(self, topic: str, count: int) -> bool:
        if not (self.by_user and self._engine.quotas.limits_partitions(topic)):
            return False
        _, current = self._engine.topic_id_and_partitions(topic) or (0, 0)
        return current < count <= PARTITIONS_MAX

    async def _refresh_stored_bytes(self) -> None:
        if not self.by_user:
            return
        is_full = self._needs_full_exchange
        by_user = self._engine.quotas.measure_bytes(is_full)
        self._sequence += 1
        self._needs_full_exchange, remote = False, None
        report = ExchangeStoredBytes(self._node_view.node_id, by_user, self._sequence, is_full)
        try:
            remote = await self._router.run(report)
        finally:
            self._needs_full_exchange |= remote is None
        if remote is not None:
            self._engine.quotas.set_remote_bytes(remote, is_full)
