"""Collect subscription counters and gauges, node-wide and per subscription."""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.metric_series import (
    Backlog,
    Series,
    SubscriptionSeries,
    TaskCounts,
)
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.limits import (
    PULL_PARTITIONS_MAX,
)
from sprawl.metrics.labeled import SubscriptionValues
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.delivery")

_NATIVE_COUNTER_NAMES: Final = (
    "subscription_deliveries",
    "subscription_acks",
    "subscription_nacks",
    "subscription_expired_leases",
    "subscription_dead_letters",
    "subscription_lost_messages",
    "subscription_dropped_messages",
    "subscription_blocked_pulls",
    "subscription_filtered_messages",
)
TICKS_PER_S: Final = 10
"""How often subscription maintenance runs."""

# Number of partitions whose backlog is summed per tick.
_PARTITIONS_PER_TICK_MAX: Final = PULL_PARTITIONS_MAX // TICKS_PER_S
# The share of that budget that one request to a shard uses.
_REQUEST_COST: Final = 20
# The keys with limits that take as long to count as one partition.
_KEYS_PER_COST: Final = 64
_UNRECORDED_MAX: Final = 1_000


class DeliveryMetrics:
    """Aggregates the counters of all subscriptions on a node."""

    def __init__(self, now_ns: Callable[[], int]) -> None:
        self._now_ns: Final = now_ns
        self.counters: Final = dict.fromkeys(
            (*_NATIVE_COUNTER_NAMES, "subscription_disconnects", "subscription_history_dropped"), 0
        )
        """Totals since startup, by metric name."""
        self.in_flight = 0
        self.backlog = 0
        self._delivered_by_slot: Counter[int] = Counter()
        self._series: Final = SubscriptionSeries()
        self.is_scraped = False
        self.unrecorded_ns: Final[dict[str, int]] = {}
        """By subscription, when its history has last missed what may be the failure of a task."""

    def collect(self, live: LiveSubscription) -> None:
        """Add a subscription's activity since the last call to the node-wide metrics."""
        in_flight = live.native.in_flight_count
        self.in_flight += in_flight - live.in_flight_count
        live.in_flight_count = in_flight
        if dropped := live.native.take_history_dropped():
            self.counters["subscription_history_dropped"] += dropped
            self._note_unrecorded(live)
            if live.should_log("history dropped"):
                _log.warning(
                    "subscription %s has dropped %d history records, which its history topic did not accept",
                    live.name,
                    dropped,
                )
        *counts, redelivered = live.native.take_counts()
        if any(counts):
            live.outcomes.record(counts, in_flight, self._now_ns())
            self._count_delivered(live, counts[0])
            for name, count in zip(_NATIVE_COUNTER_NAMES, counts, strict=True):
                self.counters[name] += count
            delivered, acked, _, _, dead_lettered, *_ = counts
            series = self._series.of(live.name, live.config.topics)
            series.delivered += delivered
            series.acked += acked
            series.redelivered += redelivered
            series.dead_lettered += dead_lettered
        if (job_stats := live.native.take_job_stats()) is not None:
            failed, waits, durations = job_stats
            series = self._series.of(live.name, live.config.topics)
            series.failed += failed
            series.waits = series.waits.plus(*waits)
            series.durations = series.durations.plus(*durations)
        for fields in live.native.take_task_stats():
            self._count_task(live, TaskCounts(*fields))

    def retire(self, live: LiveSubscription) -> None:
        """Collect a subscription's final counts and remove it from the in-flight gauge."""
        self.collect(live)
        self.in_flight -= live.in_flight_count

    def take_delivered(self) -> Mapping[int, int]:
        """Return and reset the number of delivered messages per slot."""
        delivered, self._delivered_by_slot = self._delivered_by_slot, Counter()
        return delivered

    def sum_backlogs(self, loaded: Collection[LiveSubscription]) -> Iterator[bool]:
        """Measure all backlogs once a second, in bounded steps. Yield whether a step did work."""
        while True:
            began_ns = self._now_ns()
            total, spent = 0, 0
            for live in tuple(loaded):
                # A hold keeps whole partitions until their shards have written their progress.
                is_needed = self.is_scraped or live.config.hold_retention
                if is_needed and (shards := remote_shards_of(live)) is not None:
                    spent += _REQUEST_COST * shards.start_idle_shards()
                backlog = Backlog(
                    in_flight=live.native.in_flight_count, dead_letters=live.dead_letter_depth
                )
                first, is_done = 0, False
                while not is_done:
                    messages, due_ns, end, cost = live.native.measure_lag(
                        first, _PARTITIONS_PER_TICK_MAX
                    )
                    live.reload_delays(first, end)
                    due = live.native.due_count(first, end - first, self._now_ns())
                    withheld, keys_count = (
                        live.native.withheld_count(first, end, self._now_ns()) if due else (0, 0)
                    )
                    if live.native.settle_removed(first, end):
                        live.mark_busy()
                        live.wake_unblocked_consumers()
                    first = end
                    due = max(0, due - withheld)
                    backlog.add(Backlog(messages, 0, due_ns, due_messages=due, withheld=withheld))
                    is_done = cost < _PARTITIONS_PER_TICK_MAX
                    spent += 1 + cost + keys_count // _KEYS_PER_COST
                    if spent >= _PARTITIONS_PER_TICK_MAX:
                        spent = 0
                        yield True
                total += backlog.messages
                self._series.measure(live.name, live.config.topics, backlog)
            self.backlog = total
            self._series.finish_pass(self._now_ns())
            yield bool(loaded)
            while self._now_ns() - began_ns < SECOND_NS:
                yield False

    def scrape(
        self, is_visible: Callable[[str, Sequence[str]], bool]
    ) -> dict[str, SubscriptionValues]:
        """Return the values of the subscriptions whose name and topics ``is_visible`` accepts.

        A shard normally starts with its first request. From the first scrape on, this node also
        starts the shards of its subscriptions that have no consumer, so that they report a backlog.
        """
        self.is_scraped = True
        return self._series.values(self._now_ns(), is_visible)

    def all_series(self) -> list[tuple[str, Series]]:
        """Return every series with its label. Unlike ``scrape``, this starts no shards."""
        return self._series.items()

    def _count_task(self, live: LiveSubscription, counts: TaskCounts) -> None:
        now_ns = self._now_ns()
        if any(counts.outcomes):
            self._series.count_task(self._series.of(live.name, live.config.topics), counts, now_ns)
        if counts.has_run:
            live.outcomes.unknown_tasks.pop(counts.name, None)
        elif counts.is_unknown and counts.name:
            live.outcomes.record_unknown_task(counts.name, now_ns)
        if counts.has_unrecorded_failure:
            self._note_unrecorded(live)

    def _note_unrecorded(self, live: LiveSubscription) -> None:
        self.unrecorded_ns.pop(live.name, None)
        self.unrecorded_ns[live.name] = self._now_ns()
        if len(self.unrecorded_ns) > _UNRECORDED_MAX:
            del self.unrecorded_ns[next(iter(self.unrecorded_ns))]

    def _count_delivered(self, live: LiveSubscription, count: int) -> None:
        """Attribute deliveries evenly to the slots that served them, for load balancing."""
        slots = (live.native.slots if live.revision and count else None) or [live.slot]
        each, rest = divmod(count, len(slots))
        for at, slot in enumerate(slots if each else slots[:rest]):
            self._delivered_by_slot[slot] += each + (at < rest)
