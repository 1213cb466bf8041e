"""Find the subscriptions that have been unused for their ``idle_expiry_s``.

A subscription is in use while a consumer is connected, waits for messages or holds a lease on any
node. Downtime and clock jumps do not count as idle time.

A queue whose workers start on demand has no consumer while its jobs wait for a delay or a retry. With
explicit acks, such jobs keep it until one job has been due for the whole idle period.
"""

import asyncio
import logging
from collections import OrderedDict
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sprawl._native import Engine
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.delivery")


@dataclass(slots=True)
class _LeaseCheck:
    """Until when a subscription is known to be in use (``until_ns``), or 0 if it has no lease.

    Valid while its last consumer request is the one at ``touched_ns``. ``is_pending`` means that
    other partition leaders have yet to respond. ``stats`` is the request for their backlog.
    """

    touched_ns: int
    until_ns: int
    is_pending: bool = False
    stats: asyncio.Task[SubscriptionStats | None] | None = None

    def finish(self, remote_until_ns: int) -> None:
        self.until_ns = max(self.until_ns, remote_until_ns)
        self.is_pending = False


class IdleExpiry:
    """Checks the subscriptions that have an ``idle_expiry_s`` in round-robin order."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._checks: Final[OrderedDict[LiveSubscription, _LeaseCheck | None]] = OrderedDict()

    def add(self, live: LiveSubscription) -> None:
        """Start checking a subscription."""
        self._checks[live] = None

    def discard(self, live: LiveSubscription) -> None:
        """Stop checking a subscription."""
        self._checks.pop(live, None)

    def expired(self, now_ns: int, count_max: int) -> list[LiveSubscription]:
        """Check the next ``count_max`` subscriptions and return those that should be deleted."""
        batch = tuple(islice(self._checks, count_max))
        for live in batch:
            self._checks.move_to_end(live)
        return [live for live in batch if self._is_expired(live, now_ns)]

    def _is_expired(self, live: LiveSubscription, now_ns: int) -> bool:
        if live.consumers_count or live.connections:
            # The idle period starts when the consumer leaves.
            self._checks[live] = _LeaseCheck(live.touched_ns, now_ns)
            return False
        if not self._has_elapsed(live, live.touched_ns, now_ns):
            return False
        check = self._checks[live]
        if (
            check is None
            or check.touched_ns != live.touched_ns
            or (check.until_ns and self._has_elapsed(live, check.until_ns, now_ns))
        ):
            check = self._checks[live] = _check_leases(live, now_ns)
        if check.is_pending or check.until_ns:
            return False
        return not live.config.consumers_settle or self._has_no_awaited_jobs(live, check, now_ns)

    def _has_no_awaited_jobs(self, live: LiveSubscription, check: _LeaseCheck, now_ns: int) -> bool:
        """Return True unless jobs that are not due keep a subscription, or that is not known yet."""
        if remote_shards_of(live) is None:
            not_due, due_ns = _measure_local_jobs(live, now_ns)
        else:
            check.stats = check.stats or asyncio.create_task(_request_stats(live))
            if not check.stats.done():
                return False
            stats, check.stats = check.stats.result(), None
            if stats is None or not stats.is_whole:
                check.until_ns = now_ns
                return False
            not_due = stats.scheduled
            due_ns = NEVER_NS if stats.health is None else stats.health.due_ns
        if not_due and due_ns != NEVER_NS and not self._has_elapsed(live, due_ns, now_ns):
            check.until_ns = due_ns
            return False
        if not_due:
            _log.warning(
                "subscription %s expires with %d messages that are not due yet", live.name, not_due
            )
        return True

    def _has_elapsed(self, live: LiveSubscription, since_ns: int, now_ns: int) -> bool:
        end_ns = since_ns + int(live.config.idle_expiry_s * SECOND_NS)
        return end_ns <= now_ns and self._engine.clock.kept_until(since_ns, end_ns) <= now_ns


def _measure_local_jobs(live: LiveSubscription, now_ns: int) -> tuple[int, int]:
    """Return the number of jobs that are not due, and the earliest due time of all jobs."""
    native, first, due_ns = live.native, 0, NEVER_NS
    count = native.partitions_count
    while first < count:
        _, earliest_ns, first, _ = native.measure_lag(first, count)
        due_ns = min(due_ns, earliest_ns)
    return native.backlog(0, count) - native.due_count(0, count, now_ns), due_ns


async def _request_stats(live: LiveSubscription) -> SubscriptionStats | None:
    shards = remote_shards_of(live)
    try:
        return None if shards is None else await shards.stats()
    except SprawlError:
        return None


def _check_leases(live: LiveSubscription, now_ns: int) -> _LeaseCheck:
    until_ns = live.native.leased_until_ns
    check = _LeaseCheck(live.touched_ns, until_ns if until_ns > now_ns else 0)
    if live.shards is not None and live.native.has_remote:
        check.is_pending = True
        live.shards.check_leases(check.finish)
    return check
