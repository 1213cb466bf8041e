"""Decide which node serves a pull that arrives at a node other than the subscription's owner.

A node with many pulls asks the owner for a delegation. While that lasts, it leases from its own
shard and sends acks straight to the partition leaders. Its reports renew the delegation, and tell
the owner what its own requests to the shards would have revealed.

Invariants:

- A delegation expires here before it does at the owner.
- A report follows every direct pull and ack, so that the owner wakes its waiting consumers.
- A shard leases directly only under the directive that the owner last sent with a pull.

The repeat of a pull can arrive at any node. A delegate therefore reserves each ``Pull-Id`` at the
owner before it leases. The owner serves a repeat itself, and fetches the batch from the delegate.
"""

import asyncio
import time
from collections import Counter, deque
from contextlib import suppress
from typing import Final, cast

from sprawl._native import Engine
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.registry import Registry
from sprawl.delivery.rpc.messages import (
    DELEGATION_S,
    REPORTED_WORKERS_MAX,
    Address,
    Delegation,
    ReportPulls,
    Request,
    ReservePullId,
    Response,
)
from sprawl.delivery.rpc.router import ShardRouter, query_leader
from sprawl.delivery.subscriptions.ack_forwarding import AckForwarder
from sprawl.delivery.subscriptions.delegations import allows_direct_pulls
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.errors import SprawlError
from sprawl.limits import WORKER_NAME_LENGTH_MAX

# A subscription with fewer pulls at this node within DELEGATION_S stays with its owner.
_PULLS_MIN: Final = 3
_PULLS_PER_REPORT_MAX: Final = 32
_REPORT_INTERVAL_S: Final = DELEGATION_S / 2
# Allows for clocks that run at different rates.
_VALID_S: Final = 0.9 * DELEGATION_S


class Delegate:
    """This node's delegation for one subscription, and its reports to the owner."""

    def __init__(self, live: LiveSubscription, router: ShardRouter, registry: Registry) -> None:
        self.live: Final = live
        self._router: Final = router
        self._registry: Final = registry
        self.acks: Final = AckForwarder(live, router, self._request_shard)
        self._delegation: Delegation | None = None
        self._valid_until_s = 0.0
        self._redirects: Final[deque[str]] = deque()
        self._round_robin_offset = 0
        # What the next report contains.
        self._client_pulls = 0
        self._served_pulls = 0
        self._updated_slots: Slots = 0
        self._workers: Final[dict[tuple[bytes, str], None]] = {}
        self._had_backlog = False
        self._has_news = False
        self._is_reporting = False
        self._is_report_due: Final = asyncio.Event()

    @property
    def node_id(self) -> str:
        """This node's id."""
        return self._router.node_id

    @property
    def remaining_s(self) -> float:
        """How long this node may still serve requests. It is not positive without a delegation."""
        live = self.live
        return self._valid_until_s - time.monotonic() if live.is_open and not live.shards else 0

    @property
    def may_lease(self) -> bool:
        """Whether a pull may lease from the local shard now."""
        return self.remaining_s > 0 and self._has_backlog

    @property
    def _has_backlog(self) -> bool:
        """Whether the last pull left messages behind. The owner fills other pulls from all shards."""
        live, delegation = self.live, self._delegation
        return (
            not live.is_exhausted
            and (delegation is None or live.directive == delegation.directive)
            and not self._is_withholding
        )

    @property
    def _is_withholding(self) -> bool:
        return self.live.native.has_suspects or bool(self.live.native.fenced_topics)

    def route_pull(self, *, is_forwarded: bool, has_id: bool) -> str | None:
        """Return the node that should serve a pull, which may be this one, or None for the owner."""
        self._client_pulls += not is_forwarded
        delegation, has_backlog = self._delegation, self._has_backlog
        self._report_soon(
            is_urgent=has_backlog != self._had_backlog
            or max(self._client_pulls, self._served_pulls) >= _PULLS_PER_REPORT_MAX
        )
        if delegation is None or self.remaining_s <= 0:
            return None
        if not (has_id or delegation.allows_volatile_leases):
            # The owner first records that a failover can lose leases.
            return None
        if is_forwarded:
            return self.node_id if has_backlog else None
        if self._redirects:
            return self._redirects.popleft()
        if has_backlog:
            return self.node_id
        self._round_robin_offset += 1
        others = [node_id for node_id in delegation.nodes if node_id != self.node_id]
        return others[self._round_robin_offset % len(others)] if others else None

    def record_pull(self, name: bytes, address: str, *, has_leased: bool) -> None:
        """Note that a worker has pulled from the local shard."""
        self._served_pulls += has_leased
        if len(self._workers) < REPORTED_WORKERS_MAX:
            self._workers[name[:WORKER_NAME_LENGTH_MAX], address] = None
        self._report_soon(is_urgent=self._has_backlog != self._had_backlog)

    def record_acks(self, *, has_freed: bool) -> None:
        """Note that acks were applied to the local shard, which may have unblocked messages."""
        if has_freed:
            self._updated_slots |= self.live.scope
        # The owner does not let a consumer wait while it knows of a backlog.
        self._report_soon(is_urgent=has_freed and not (self._had_backlog and self._has_backlog))

    async def reserve_pull_id(self, credential: str, pull_id: bytes, consumer: int) -> bool:
        """Have the owner refer repeats of a pull to this node. Return False if it is a repeat."""
        live = self.live
        request = ReservePullId(live.number, self.node_id, credential, pull_id, consumer)
        try:
            return await query_leader(self._router, self._owner, 1 << live.slot, request, bool)
        except SprawlError:
            return False

    @property
    def _owner(self) -> str | None:
        (node_id,) = self._router.leaders(1 << self.live.slot)
        return node_id

    async def _request_shard(self, node_id: str | None, slots: Slots, request: Request) -> Response:
        # Ack ids stay valid when the subscription is edited, so a retry uses the new revision.
        listed = self._registry.get(self.live.number)
        revision = self.live.revision if listed is None else listed.revision
        address = Address(self.live.number, revision, slot_bits(slots).rstrip(b"\0"))
        has_freed = True
        try:
            response = await self._router.request(node_id, address, request)
            has_freed = response.has_more
            return response
        finally:
            self._updated_slots |= slots if has_freed else 0
            self._report_soon(is_urgent=has_freed)

    # Reports

    def _report_soon(self, *, is_urgent: bool) -> None:
        self._has_news = True
        if is_urgent:
            self._is_report_due.set()
        if not self._is_reporting:
            self._is_reporting = True
            self._router.spawn(self._send_reports())

    async def _send_reports(self) -> None:
        try:
            # The owner of a new revision, like a new owner, starts by polling every shard.
            while self._has_news and not self.live.is_closed:
                if not await self._send_report():
                    await asyncio.sleep(_REPORT_INTERVAL_S)
                    continue
                with suppress(TimeoutError):
                    async with asyncio.timeout(_REPORT_INTERVAL_S):
                        await self._is_report_due.wait()
        finally:
            self._is_reporting = False

    async def _send_report(self) -> bool:
        """Report to the owner, and apply its response. Return False if that has failed."""
        live, sent_s, updated = self.live, time.monotonic(), self._updated_slots
        due_ns = live.now_ns() if live.native.dead(1) else live.native.due_ns
        report = ReportPulls(
            number=live.number,
            revision=live.revision,
            node_id=self.node_id,
            client_pulls=self._client_pulls,
            served_pulls=self._served_pulls,
            has_backlog=self._has_backlog,
            is_withholding=self._is_withholding,
            updated_slots=slot_bits(updated).rstrip(b"\0"),
            due_in_ns=None if due_ns == NEVER_NS else max(0, due_ns - live.now_ns()),
            workers=[(_ascii(name), address) for name, address in self._workers],
        )
        self._client_pulls = self._served_pulls = self._updated_slots = 0
        self._workers.clear()
        self._had_backlog, self._has_news = report.has_backlog, False
        self._is_report_due.clear()
        try:
            delegation = await query_leader(
                self._router, self._owner, 1 << live.slot, report, _OPTIONAL_DELEGATION
            )
        except SprawlError:
            self._updated_slots |= updated
            self._has_news, self._had_backlog = True, False
            return False
        self._delegation = delegation
        self._valid_until_s = 0 if delegation is None else sent_s + _VALID_S
        self._redirects.clear()
        for node_id, count in () if delegation is None else delegation.redirects:
            self._redirects.extend([node_id] * count)
        return True


def _ascii(name: bytes) -> str:
    """Replace each non-ASCII byte with ``?``, as the worker table does."""
    return name.decode("latin-1").encode("ascii", "replace").decode()


_OPTIONAL_DELEGATION: Final = cast("type[Delegation | None]", Delegation | None)


class Delegates:
    """Finds the delegate of a subscription, and creates one when this node gets many pulls."""

    def __init__(
        self, engine: Engine, table: SubscriptionTable, registry: Registry, router: ShardRouter
    ) -> None:
        self._engine: Final = engine
        self._table: Final = table
        self._registry: Final = registry
        self._router: Final = router
        self._recent_pulls: Final[Counter[str]] = Counter()
        self._counted_since_s = 0.0

    def find(self, name: str, *, is_pull: bool) -> Delegate | None:
        """Return the delegate for a request, or None if the owner must serve it."""
        number = self._registry.id_of(name)
        if number is None or self._table.is_draining or not self._table.slots:
            return None
        live = self._table.find(number)
        delegate = None if live is None else cast("Delegate | None", live.delegate)
        if delegate is not None and delegate.remaining_s > 0:
            return delegate
        if live is not None and self._is_colocated(live):
            self._engine.decline_offers(name, live.now_ns())
            return None
        if not is_pull or name in self._table.by_name or not self._is_busy(number, name):
            return None
        if live is None:
            # Even a shard without partitions can locate those of ack ids.
            self._table.request_shard(number)
            return None
        if delegate is None:
            delegate = live.delegate = Delegate(live, self._router, self._registry)
        return delegate

    def _is_colocated(self, live: LiveSubscription) -> bool:
        """Return whether another node owns a subscription and leads all of its partitions."""
        if live.native.partitions_count:
            return False
        slots = int.from_bytes(live.native.remote_slots, "little") | 1 << live.slot
        return len(self._router.leaders(slots)) == 1

    def _is_busy(self, number: int, name: str) -> bool:
        listed = self._registry.get(number)
        if listed is None or not listed.revision or not allows_direct_pulls(listed.config):
            return False
        if (now_s := time.monotonic()) >= self._counted_since_s + DELEGATION_S:
            self._counted_since_s = now_s
            self._recent_pulls.clear()
        self._recent_pulls[name] += 1
        return self._recent_pulls[name] >= _PULLS_MIN
