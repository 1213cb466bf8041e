"""How a subscription stands: sums over its partitions, and those that are behind.

In: a compiled subscription. Out: ``Standings``. Invariants: one turn of the loop looks at a bounded part of the partitions, so
each is shown as it was when it was looked at; what is not known exactly is named in ``estimated``.
"""

import asyncio
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from sprawl._native import Standing, Subscription
from sprawl.limits import STANDINGS_AT_ONCE, STANDINGS_LISTED_MAX
from sprawl.predictor.loss import Loss


class Served(Protocol):
    """A subscription as this node has it; ``sprawl.delivery.live.Live``."""

    native: Subscription
    loss: Loss | None


class Shown(NamedTuple):
    """One partition; the members are those of ``Standing``."""

    topic: str
    topic_id: int
    partition: int
    floor: int
    end: int
    backlog: int
    in_flight: int
    waiting: int
    held: int
    dead: int
    oldest_ns: int | None


_shown: Final = attrgetter(*Shown._fields)
_SUMS: Final = (
    "backlog",
    "backlog_bytes",
    "in_flight",
    "waiting",
    "held",
    "dead",
    "dead_letters",
    "lost",
    "dropped",
    "blocked",
    "partitions_count",
)


@dataclass(slots=True, kw_only=True)
class Standings:
    """Sums over all partitions; times are ns since the epoch, None when nothing is left or no time bounds it.

    ``partitions``: all of them, or so many of those with a backlog. Unless it ``is_whole``, the leaders of some did not answer.
    """

    partitions_count: int
    backlog: int = 0
    backlog_bytes: int = 0
    in_flight: int = 0
    waiting: int = 0
    held: int = 0
    dead: int = 0
    oldest_ns: int | None = None
    until_ns: int | None = None
    is_dated: bool = True
    is_counted: bool = True
    is_whole: bool = True
    dead_letters: int = 0
    lost: int = 0
    dropped: int = 0
    blocked: int = 0
    partitions: list[Shown] = field(default_factory=list)

    @property
    def estimated(self) -> list[str]:
        """Which figures are estimates."""
        if not self.is_whole:
            return [*_SUMS, "oldest_unacked", "backlog_s", "time_to_loss_s"]
        if not self.backlog:
            return []
        times = ["oldest_unacked", "backlog_s", "time_to_loss_s"]
        known = [] if self.is_counted else ["backlog"]
        return [*known, "backlog_bytes", *([] if self.is_dated else times)]

    def add(self, one: Standing) -> None:
        """Takes a partition in."""
        self.backlog += one.backlog
        self.backlog_bytes += one.bytes
        self.in_flight += one.in_flight
        self.waiting += one.waiting
        self.held += one.held
        self.dead += one.dead
        self._take_times(one)
        is_shown = one.backlog or self.partitions_count <= STANDINGS_LISTED_MAX
        if is_shown and len(self.partitions) < STANDINGS_LISTED_MAX:
            self.partitions.append(Shown(*_shown(one)))

    def join(self, other: "Standings") -> None:
        """Takes the partitions of another node in."""
        for name in _SUMS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self._take_times(other)
        both = (*self.partitions, *other.partitions)
        is_few = self.partitions_count <= STANDINGS_LISTED_MAX
        self.partitions = sorted(one for one in both if is_few or one.backlog)[
            :STANDINGS_LISTED_MAX
        ]

    def _take_times(self, one: "Standing | Standings") -> None:
        self.oldest_ns = _earlier(self.oldest_ns, one.oldest_ns)
        self.until_ns = _earlier(self.until_ns, one.until_ns)
        self.is_dated &= one.is_dated
        self.is_counted &= one.is_counted


async def standings_of(live: Served) -> Standings:
    """Goes through the partitions that this node serves; others have their turns between."""
    native = live.native
    standings = Standings(partitions_count=native.partitions_count)
    for first in range(0, standings.partitions_count, STANDINGS_AT_ONCE):
        if first:
            await asyncio.sleep(0)
        for one in native.standings(first, STANDINGS_AT_ONCE):
            standings.add(one)
    if live.loss is not None and standings.backlog:
        standings.until_ns = _earlier(standings.until_ns, live.loss.at_ns)
    standings.dead_letters, standings.lost = native.dead_count, native.lost
    standings.dropped, standings.blocked = native.dropped, native.blocked
    return standings


def _earlier(one_ns: int | None, other_ns: int | None) -> int | None:
    return other_ns if one_ns is None else one_ns if other_ns is None else min(one_ns, other_ns)
