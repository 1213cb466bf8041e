"""Which subscriptions are about to lose messages, because retention or memory will take what they have not settled.

In: subscriptions, the log, node time. Out: ``Live.loss``, a line in the log when a loss is near, figures. Invariants: a step
looks at a bounded part of the partitions, and the next one goes on there; a subscription is warned of once, until there is
room again. Source: docs/design/delivery.md, Losing messages.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, cast

from sprawl._native import Engine, Standing
from sprawl.clock import SECOND_NS
from sprawl.delivery.live import Live
from sprawl.limits import (
    LOSS_CONFIG_S,
    LOSS_LAG_S,
    LOSS_LOOK_COST,
    LOSS_LOOKS_MAX,
    LOSS_SHOWN_MAX,
)
from sprawl.predictor.loss import Loss, Marks, Pace, lost_by_age, lost_by_room, span_pace

# What a step passes over, of ten in a second, and how many partitions are looked at closely at once.
_LOOKS_MAX: Final = LOSS_LOOKS_MAX // 10
_AT_ONCE: Final = _LOOKS_MAX // LOSS_LOOK_COST

_log: Final = logging.getLogger("sprawl.delivery")


class _Kept(NamedTuple):
    """What a topic keeps of a partition at most, 0: all."""

    count_max: int
    bytes_max: int
    discards_old: bool


class _Memory(NamedTuple):
    """The memory tier where there is no other: where its log ends, how long it can be, how fast it grows."""

    end_lsn: int
    bytes_max: int
    per_s: float


class Losses:
    """Looks ahead for all subscriptions of a node, ten steps a second."""

    def __init__(self, engine: Engine, *, has_disk: bool, now_ns: Callable[[], int]) -> None:
        self._engine = engine
        self._has_disk = has_disk
        self._now_ns = now_ns
        self._near: dict[str, Loss] = {}
        # What bounds the topics on which somebody lags, and since when that is known.
        self._kept: dict[str, _Kept] = {}
        self._kept_ns = now_ns()
        # How fast messages come where somebody lags: topic id and partition.
        self._paces: dict[tuple[int, int], Pace] = {}
        self._marks = Marks()
        self._log_pace = Pace(0, now_ns(), 0.0)
        self._round: Iterator[None] = iter(())
        self._round_ns = 0

    @property
    def near_count(self) -> int:
        """Subscriptions that are near a loss."""
        return len(self._near)

    def times_s(self) -> Mapping[str, float]:
        """Seconds until the loss, by the names of subscriptions that are near one, the nearest first."""
        now_ns = self._now_ns()
        nearest = sorted(self._near.items(), key=lambda item: item[1].at_ns)[:LOSS_SHOWN_MAX]
        return {name: max(loss.at_ns - now_ns, 0) / SECOND_NS for name, loss in nearest}

    def look(self, subscriptions: Iterable[Live]) -> None:
        """One step; a round takes the subscriptions that are there when it begins, and a second at least."""
        for _ in self._round:
            return
        now_ns = self._now_ns()
        if now_ns - self._round_ns >= SECOND_NS:
            self._round_ns = now_ns
            self._round = self._go_round(tuple(subscriptions))
            next(self._round, None)

    def _go_round(self, subscriptions: tuple[Live, ...]) -> Iterator[None]:
        before, self._paces = self._paces, {}
        if not 0 <= self._now_ns() - self._kept_ns < LOSS_CONFIG_S * SECOND_NS:
            self._kept, self._kept_ns = {}, self._now_ns()
        near: dict[str, Loss] = {}
        memory = None if self._has_disk else self._look_at_memory()
        looked = 0
        for live in subscriptions:
            found: list[Loss] = []
            partitions_count = live.native.partitions_count
            # One without partitions takes its time as well.
            for first in range(0, max(partitions_count, 1), _AT_ONCE):
                count = min(_AT_ONCE, partitions_count - first)
                looked += max(count, 1)
                if live.native.backlog(first, count):
                    looked += count * LOSS_LOOK_COST
                    for one in live.native.standings(first, count):
                        found += filter(None, self._losses(live, one, before, memory))
                if looked >= _LOOKS_MAX:
                    looked = 0
                    yield
            live.loss = min(found, default=None)
            if live.loss is not None and self._is_near(live, live.loss):
                near[live.name] = live.loss
        self._near = near

    def _is_near(self, live: Live, loss: Loss) -> bool:
        now_ns, was_near = self._now_ns(), live.name in self._near
        is_near = loss.is_near(now_ns, was_near=was_near)
        if is_near and not was_near:
            left_s = max(loss.at_ns - now_ns, 0) // SECOND_NS
            _log.warning(
                "subscription %s is behind: in %d s it begins to lose messages, by the %s of what is kept",
                live.name,
                left_s,
                loss.cause,
                extra={"time_to_loss_s": left_s, "cause": loss.cause},
            )
        return is_near

    def _losses(
        self,
        live: Live,
        one: Standing,
        before: Mapping[tuple[int, int], Pace],
        memory: _Memory | None,
    ) -> Iterator[Loss | None]:
        """What takes the oldest message that is not settled in a partition, if that waits for long enough."""
        now_ns, since_ns = self._now_ns(), one.oldest_ns
        if since_ns is None or now_ns - since_ns < LOSS_LAG_S * SECOND_NS:
            return
        if one.until_ns is not None:
            yield lost_by_age(since_ns, one.until_ns, now_ns)
        kept = self._kept_of(one.topic)
        count = one.behind
        if not live.config.hold_retention and (kept.count_max or kept.bytes_max):
            place = (one.topic_id, one.partition)
            mean_per_s = span_pace(count, since_ns, now_ns)
            known = before.get(place) or Pace(one.end, now_ns, mean_per_s)
            pace = self._paces.setdefault(place, known)
            pace.look(one.end, now_ns)
            per_s = max(pace.per_s, mean_per_s)
            # Of equal messages in one compressed batch many share a byte.
            size = max(one.bytes / max(one.backlog, 1), 1.0)
            if kept.count_max:
                yield lost_by_room(count, kept.count_max, per_s, "count", now_ns)
            if kept.bytes_max:
                behind, per_s = int(count * size), per_s * size
                yield lost_by_room(behind, kept.bytes_max, per_s, "bytes", now_ns, unit=size)
        if memory is not None and kept.discards_old:
            behind = memory.end_lsn - self._marks.lsn(since_ns)
            per_s = max(memory.per_s, span_pace(behind, since_ns, now_ns))
            yield lost_by_room(behind, memory.bytes_max, per_s, "memory", now_ns)

    def _kept_of(self, topic: str) -> _Kept:
        kept = self._kept.get(topic)
        if kept is None:
            info = self._engine.topic_get(topic)
            assert info is not None, "a subscription stands in topics that are there"
            config = cast("dict[str, Any]", info["config"])
            retention = config["retention"]
            is_old = config["discard"] == "old"
            kept = self._kept[topic] = _Kept(retention["count"], retention["bytes"], is_old)
        return kept

    def _look_at_memory(self) -> _Memory:
        gauges, now_ns = self._engine.stats()["gauges"], self._now_ns()
        end_lsn = gauges["head_lsn"]
        self._marks.add(end_lsn, now_ns)
        self._log_pace.look(end_lsn, now_ns)
        room = max(gauges["memory_bytes_max"] - gauges["memory_bytes"], 0)
        return _Memory(end_lsn, gauges["log_bytes"] + room, self._log_pace.per_s)
