"""Predict when retention or memory eviction will delete a subscription's unsettled messages.

Predictions are stored in ``LiveSubscription.loss``. Each step checks a bounded number of
partitions, which grows during a pass, so the time of a pass grows with the square root of its work.
A warning is logged once per subscription, and again only after it has recovered.

The forecast follows each partition's oldest unsettled message, so it misses a shorter TTL behind
that one. It does not predict eviction at the disk limit.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, cast

from sprawl._native import Engine, PartitionStats
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.stored_expiries import StoredExpiries
from sprawl.limits import (
    LOSS_CHECK_COST,
    LOSS_CHECKS_MAX,
    LOSS_CONFIG_S,
    LOSS_LAG_S,
    LOSS_LISTED_MAX,
)
from sprawl.metrics.limit_usage import Usage
from sprawl.predictor.loss import (
    Loss,
    PositionHistory,
    RateEstimator,
    average_rate,
    lost_by_age,
    lost_by_size,
)
from sprawl.system.clock import SECOND_NS

# Initial work budget for each of the ten steps per second, and partitions inspected per batch.
_STEP_COST_MAX: Final = LOSS_CHECKS_MAX // 10
_PARTITIONS_PER_BATCH: Final = _STEP_COST_MAX // LOSS_CHECK_COST
# The budget grows by this much with each step of a pass.
_STEP_COST_GROWTH: Final = 2

_log: Final = logging.getLogger("sprawl.delivery")


class _RetentionLimits(NamedTuple):
    """A topic's retention limits per partition; 0 means unlimited."""

    count_max: int
    bytes_max: int
    discards_old: bool


class _MemoryTierUsage(NamedTuple):
    """The end position, capacity and growth rate of the log on a node without a disk tier."""

    end_lsn: int
    bytes_max: int
    per_s: float


class LossMonitor:
    """Incrementally predicts message loss for all subscriptions on a node."""

    def __init__(self, engine: Engine, *, has_disk: bool, now_ns: Callable[[], int]) -> None:
        self.stored_expiries: Final = StoredExpiries()
        self._engine = engine
        self._has_disk = has_disk
        self._now_ns = now_ns
        self._at_risk_by_name: dict[str, Loss] = {}
        # Cached retention limits of topics with lagging subscriptions.
        self._limits: dict[str, _RetentionLimits] = {}
        self._limits_cached_at_ns = now_ns()
        # Publish rates of lagging partitions, by topic id and partition.
        self._publish_rates: dict[tuple[int, int], RateEstimator] = {}
        self._lsn_history = PositionHistory()
        self._log_growth_rate = RateEstimator(0, now_ns(), 0.0)
        self._current_pass: Iterator[None] = iter(())
        self._pass_started_ns = 0
        self._largest: dict[str, Usage] = {}

    @property
    def at_risk_count(self) -> int:
        """The number of subscriptions that are close to losing messages."""
        return len(self._at_risk_by_name)

    def largest_count(self, field: str) -> Usage:
        """Return the most ``delayed`` or ``waiting`` messages of a partition in the last pass."""
        return self._largest.get(field, (0, ""))

    def times_to_loss_s(self) -> Mapping[str, float]:
        """Return the seconds until loss for at-risk subscriptions by name, soonest first."""
        now_ns = self._now_ns()
        nearest = sorted(self._at_risk_by_name.items(), key=lambda item: item[1].at_ns)[
            :LOSS_LISTED_MAX
        ]
        return {name: max(loss.at_ns - now_ns, 0) / SECOND_NS for name, loss in nearest}

    def update_predictions(self, subscriptions: Iterable[LiveSubscription]) -> None:
        """Update the message loss predictions for a bounded number of partitions.

        Each call continues a pass over all subscriptions. A pass starts at most once per second.
        """
        for _ in self._current_pass:
            return
        now_ns = self._now_ns()
        if now_ns - self._pass_started_ns >= SECOND_NS:
            self._pass_started_ns = now_ns
            self._current_pass = self._run_pass(tuple(subscriptions))
            next(self._current_pass, None)

    def _run_pass(self, subscriptions: tuple[LiveSubscription, ...]) -> Iterator[None]:
        before, self._publish_rates = self._publish_rates, {}
        self.stored_expiries.start_pass()
        if not 0 <= self._now_ns() - self._limits_cached_at_ns < LOSS_CONFIG_S * SECOND_NS:
            self._limits, self._limits_cached_at_ns = {}, self._now_ns()
        near: dict[str, Loss] = {}
        memory = None if self._has_disk else self._measure_memory()
        cost, cost_max = 0, _STEP_COST_MAX
        largest = {"delayed": (0, ""), "waiting": (0, "")}
        for live in subscriptions:
            found: list[Loss] = []
            partitions_count = live.native.partitions_count
            # A subscription without partitions also uses up budget.
            for first in range(0, max(partitions_count, 1), _PARTITIONS_PER_BATCH):
                count = min(_PARTITIONS_PER_BATCH, partitions_count - first)
                cost += max(count, 1)
                if live.native.backlog(first, count):
                    cost += count * LOSS_CHECK_COST
                    for one in live.native.partition_stats(first, count):
                        found += filter(None, self._predict_losses(live, one, before, memory))
                        _note_largest(largest, live, one)
                if cost >= cost_max:
                    cost, cost_max = 0, cost_max + _STEP_COST_GROWTH
                    yield
            live.loss = min(found, default=None)
            if live.loss is not None and self._is_loss_imminent(live, live.loss):
                near[live.name] = live.loss
        self._at_risk_by_name, self._largest = near, largest

    def _is_loss_imminent(self, live: LiveSubscription, loss: Loss) -> bool:
        now_ns, was_near = self._now_ns(), live.name in self._at_risk_by_name
        is_near = loss.is_near(now_ns, was_near=was_near)
        if is_near and not was_near:
            left_s = max(loss.at_ns - now_ns, 0) // SECOND_NS
            _log.warning(
                "subscription %s is behind: in %d s it will start losing messages to the %s limit",
                live.name,
                left_s,
                loss.cause,
                extra={"time_to_loss_s": left_s, "cause": loss.cause},
            )
        return is_near

    def _predict_losses(
        self,
        live: LiveSubscription,
        one: PartitionStats,
        before: Mapping[tuple[int, int], RateEstimator],
        memory: _MemoryTierUsage | None,
    ) -> Iterator[Loss | None]:
        """Yield a prediction for each limit that threatens a lagging partition's oldest message.

        ``before`` has the publish rates from the previous pass, by (topic id, partition).
        ``memory`` is None on a node with a disk tier.
        """
        now_ns, since_ns = self._now_ns(), one.oldest_ns
        if since_ns is None or now_ns - since_ns < LOSS_LAG_S * SECOND_NS:
            return
        if one.until_ns is not None:
            downtime_ns = self._engine.clock.kept_until(since_ns, now_ns) - now_ns
            yield lost_by_age(min(since_ns + downtime_ns, now_ns), one.until_ns, now_ns)
        # The engine knows a message's own TTL only in the memory tier.
        times = self.stored_expiries.get(live.name, one) if self._has_disk else None
        if times is not None and times.expiry_ns:
            yield lost_by_age(times.append_ns, times.expiry_ns, now_ns)
        limits = self._limits_of(one.topic)
        count = one.behind
        place = (one.topic_id, one.partition)
        holds = [self._engine.holds.delay_hold(place)]
        failed_from = self._engine.holds.failure_hold(place)
        if failed_from is not None and live.native.first_failure(place) == one.floor:
            holds.append(failed_from)
        is_held = live.config.hold_retention or any(
            offset is not None and offset <= one.floor for offset in holds
        )
        if not is_held and (limits.count_max or limits.bytes_max):
            mean_per_s = average_rate(count, since_ns, now_ns)
            known = before.get(place) or RateEstimator(one.end, now_ns, mean_per_s)
            pace = self._publish_rates.setdefault(place, known)
            pace.update(one.end, now_ns)
            per_s = max(pace.per_s, mean_per_s)
            # Compression can bring the mean message size below one byte.
            size = max(one.bytes / max(one.backlog, 1), 1.0)
            if limits.count_max:
                yield lost_by_size(count, limits.count_max, per_s, "count", now_ns)
            if limits.bytes_max:
                behind, per_s = int(count * size), per_s * size
                yield lost_by_size(behind, limits.bytes_max, per_s, "bytes", now_ns, unit=size)
        if memory is not None and limits.discards_old:
            behind = memory.end_lsn - self._lsn_history.lsn(since_ns)
            per_s = max(memory.per_s, average_rate(behind, since_ns, now_ns))
            yield lost_by_size(behind, memory.bytes_max, per_s, "memory", now_ns)

    def _limits_of(self, topic: str) -> _RetentionLimits:
        limits = self._limits.get(topic)
        if limits is None:
            info = self._engine.topics.get(topic)
            assert info is not None, "stats exclude deleted topics"
            config = cast("dict[str, Any]", info["config"])
            retention = config["retention"]
            if config["cleanup_policy"] == "compact":
                # This policy ignores the retention limits.
                retention = dict.fromkeys(retention, 0)
            is_old = config["discard"] == "old"
            limits = self._limits[topic] = _RetentionLimits(
                retention["count"], retention["bytes"], is_old
            )
        return limits

    def _measure_memory(self) -> _MemoryTierUsage:
        gauges, now_ns = self._engine.stats()["gauges"], self._now_ns()
        end_lsn = gauges["head_lsn"]
        self._lsn_history.add(end_lsn, now_ns)
        self._log_growth_rate.update(end_lsn, now_ns)
        room = max(gauges["memory_bytes_max"] - gauges["memory_bytes"], 0)
        return _MemoryTierUsage(end_lsn, gauges["log_bytes"] + room, self._log_growth_rate.per_s)


def _note_largest(largest: dict[str, Usage], live: LiveSubscription, one: PartitionStats) -> None:
    for field, count in (("delayed", one.delayed), ("waiting", one.waiting)):
        if count > largest[field][0]:
            place = f"partition {one.partition} of {one.topic}"
            largest[field] = count, f"subscription {live.name}, in {place}"
