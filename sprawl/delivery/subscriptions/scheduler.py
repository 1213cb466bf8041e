"""Periodic maintenance of subscriptions. Unused subscriptions cost nothing per tick."""

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import islice
from operator import attrgetter
from typing import Final, Protocol

from sprawl._native import Engine as NativeEngine
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription, write_progress
from sprawl.delivery.subscriptions.metrics import DeliveryMetrics
from sprawl.limits import (
    PAGE_KEPT_S,
    UNKNOWN_TOPIC_GRACE_S,
)
from sprawl.system.clock import SECOND_NS

# Number of subscriptions maintained per call before yielding to the event loop.
_SUBSCRIPTIONS_PER_STEP: Final = 32


class OutcomeSink(Protocol):
    """Stores dead letters and other outcomes. Implemented by ``broker.outcomes.writer``."""

    def wake(self, live: LiveSubscription) -> None:
        """Start storing a subscription's pending dead letters and outcomes in the background."""

    def dead_letter_attempt(self, live: LiveSubscription) -> asyncio.Future[None] | None:
        """Return a shared future for the end of the attempt at new dead letters, if one runs."""


class FailureHolds(Protocol):
    """Makes retention limits wait for failed messages. Implemented by ``broker.interests``."""

    def hold_failures(self, live: LiveSubscription) -> None:
        """Keep the limits from removing a subscription's new retries and its dead messages."""

    def holds_failures(self, subscription: LiveSubscription, topic: str) -> bool:
        """Return True if a topic's limits wait for a subscription's retries and dead letters."""


class Scheduler:
    """Tracks which subscriptions need attention and when."""

    def __init__(
        self, engine: NativeEngine, metrics: DeliveryMetrics, now_ns: Callable[[], int]
    ) -> None:
        self._engine: Final = engine
        self._metrics: Final = metrics
        self._now_ns: Final = now_ns
        self.active: Final[dict[LiveSubscription, int]] = {}
        """Subscriptions in use or with dead letters, ordered by their last maintenance time."""
        self.busy: Final[set[LiveSubscription]] = set()
        """Subscriptions to visit in the next tick. They add themselves when used."""
        self.outcomes: OutcomeSink | None = None
        """Set by the broker before the node starts serving."""
        self.failure_holds: FailureHolds | None = None
        """Also set by the broker."""
        # Lease and retry deadlines with subscription ids, as a heap and as a set.
        self._deadline_heap: Final[list[tuple[int, int]]] = []
        self._scheduled_deadlines: Final[set[tuple[int, int]]] = set()
        # When to discard restored progress for topics that are still unknown.
        self._unknown_topics_deadline_ns = NEVER_NS
        # The subscriptions whose deadlines predate a clock step, by id.
        self._outdated: Final[set[int]] = set()

    def activate(self, live: LiveSubscription) -> None:
        """Start maintaining a newly loaded subscription if it already has pending work."""
        has_work = (
            live.native.has_pending_progress
            or live.native.due_ns != NEVER_NS
            or _has_outcomes(live)
        )
        if live.config.hold_retention or has_work:
            self.active.setdefault(live, 0)
            self.busy.add(live)

    def deactivate(self, live: LiveSubscription) -> None:
        """Stop maintaining a subscription until it is used again."""
        self.active.pop(live, None)
        self.busy.discard(live)

    def store_outcomes(self, live: LiveSubscription) -> None:
        """Hold a subscription's failed messages, and start storing its outcomes."""
        if self.failure_holds is not None:
            self.failure_holds.hold_failures(live)
        if self.outcomes is not None:
            self.outcomes.wake(live)

    def dead_letter_attempt(self, live: LiveSubscription) -> asyncio.Future[None] | None:
        """Return a shared future for the dead letters that are being stored, if there are any."""
        return None if self.outcomes is None else self.outcomes.dead_letter_attempt(live)

    def start_unknown_topic_grace(self) -> None:
        """Keep restored progress for unknown topics until they have had time to replicate."""
        self._unknown_topics_deadline_ns = self._now_ns() + UNKNOWN_TOPIC_GRACE_S * SECOND_NS

    def follow_clock(self) -> None:
        """Recompute all deadlines in the next ticks, because the wall clock has stepped."""
        self._outdated.update(number for _, number in self._deadline_heap)

    def has_work_by(self, until_ns: int) -> bool:
        """Return whether a subscription needs a visit before ``until_ns``."""
        return bool(self.busy or (self._deadline_heap and self._deadline_heap[0][0] <= until_ns))

    def tick(self, find: Callable[[int], LiveSubscription | None]) -> bool:
        """Expire leases and advance retention holds.

        Each active subscription is also visited once a second, to persist its progress and retry
        its dead letters. ``find`` looks up the current instance by id. Returns True if work
        remains.
        """
        now_ns = self._now_ns()
        self._mark_next_overdue_busy(find, now_ns)
        self._recompute_deadlines(find)
        # A set's order depends on memory addresses, which a simulation cannot repeat.
        used = sorted(self.busy, key=attrgetter("number"))
        self.busy.clear()
        for live in used:
            if find(live.number) is not live:
                # A remote response arrived after the subscription was unloaded.
                continue
            self.active.setdefault(live, 0)
            live.expire_leases()
            self.store_outcomes(live)
            self._schedule_deadline(live)
            self._advance_hold(live)
        if now_ns >= self._unknown_topics_deadline_ns and self._engine.has_all_metadata:
            self._unknown_topics_deadline_ns = NEVER_NS
            for live in self.active:
                live.native.drop_pending_progress()
        visited = self._next_batch(now_ns)
        if visited:
            write_progress(visited, with_leases=True)
            for live in visited:
                self.store_outcomes(live)
                self._collect_metrics_and_deactivate_idle(live, now_ns)
        return len(visited) == _SUBSCRIPTIONS_PER_STEP or bool(
            self._outdated or (self._deadline_heap and self._deadline_heap[0][0] <= now_ns)
        )

    def _recompute_deadlines(self, find: Callable[[int], LiveSubscription | None]) -> None:
        for _ in range(min(len(self._outdated), _SUBSCRIPTIONS_PER_STEP)):
            if (live := find(self._outdated.pop())) is not None:
                live.native.follow_clock()
                if live.shards is not None:
                    live.shards.follow_clock()
                self.busy.add(live)

    def _mark_next_overdue_busy(
        self, find: Callable[[int], LiveSubscription | None], now_ns: int
    ) -> None:
        """Mark one overdue subscription as busy. Expiring many at once would block the loop."""
        if self._deadline_heap and self._deadline_heap[0][0] <= now_ns:
            due = heappop(self._deadline_heap)
            self._scheduled_deadlines.remove(due)
            live = find(due[1])
            if live is not None:
                self.busy.add(live)

    def _schedule_deadline(self, live: LiveSubscription) -> None:
        """Schedule a visit at the subscription's next lease or retry deadline."""
        due = live.due_ns, live.number
        if due[0] != NEVER_NS and due not in self._scheduled_deadlines:
            self._scheduled_deadlines.add(due)
            heappush(self._deadline_heap, due)

    def _advance_hold(self, live: LiveSubscription) -> None:
        """Advance the retention hold, continuing in the next tick if it has not caught up."""
        if live.config.hold_retention and live.native.advance_hold():
            self.busy.add(live)

    def _next_batch(self, now_ns: int) -> list[LiveSubscription]:
        """Return the next batch of subscriptions that have not been maintained for a second."""
        visited = [
            live
            for live, visited_ns in islice(self.active.items(), _SUBSCRIPTIONS_PER_STEP)
            if now_ns - visited_ns >= SECOND_NS
        ]
        for live in visited:
            # Move to the end.
            del self.active[live]
            self.active[live] = now_ns
        return visited

    def _collect_metrics_and_deactivate_idle(self, live: LiveSubscription, now_ns: int) -> None:
        """Collect a subscription's metrics. If unused, free its read buffer and deactivate it."""
        self._metrics.collect(live)
        self._advance_hold(live)
        native, unused_ns = live.native, now_ns - max(live.touched_ns, live.page_read_ns)
        if unused_ns >= PAGE_KEPT_S * SECOND_NS:
            native.release_page()
        is_unused = unused_ns >= SECOND_NS and live not in self.busy
        if is_unused and not (
            native.has_page or native.has_pending_progress or _has_outcomes(live)
        ):
            self._schedule_deadline(live)
            self.deactivate(live)


def _has_outcomes(live: LiveSubscription) -> bool:
    return bool(live.native.dead(1) or live.native.waiting_destinations())
