"""Measure how much of each fixed limit is in use, for metrics and for the cluster's problems."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final

from msgspec import Meta, Struct

from sprawl import limits
from sprawl.limits import IDLE_TASK_INTERVAL_S, LIMIT_WARN_PERCENT

Usage = tuple[int, str]
"""The amount in use, and its largest user, such as ``topic orders``, or "" if that is unknown."""

# Every load report and status request reads the warnings.
_WARNINGS_CACHE_S: Final = 1.0
# A measurement that takes this much CPU time is reused for a multiple of that time.
_SLOW_MEASUREMENT_S: Final = 0.002
_REUSE_FACTOR: Final = 1_000
_REUSE_S_MAX: Final = 60


class LimitWarning(Struct, frozen=True, array_like=True):
    """A limit that is nearly or fully used. It is part of a load report, so append new fields."""

    name: str
    used: Annotated[int, Meta(ge=0)]
    maximum: Annotated[int, Meta(ge=1)]
    user: str
    remedy: str


@dataclass(slots=True)
class _Limit:
    maximum: int
    measure: Callable[[], Usage]
    remedy: str
    usage: Usage = (0, "")
    usage_expires_at_s: float = 0.0


class LimitMonitor:
    """The limits that a node reports on."""

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        cpu_time_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._now_s: Final = now_s
        self._cpu_time_s: Final = cpu_time_s
        self._limits: Final[dict[str, _Limit]] = {}
        self._warnings: tuple[LimitWarning, ...] = ()
        self._warnings_measured_at_s = -math.inf

    def register(
        self, name: str, measure: Callable[[], Usage], remedy: str, *, maximum: int | None = None
    ) -> None:
        """Report on the limit ``name``, which is a constant of ``sprawl.limits`` in lower case.

        ``measure`` runs on the event loop about once a second, or less often if it is slow. For a
        limit that applies to each topic, partition or client, it returns the highest usage.
        ``remedy`` tells the operator what to do. ``maximum`` replaces the constant if the limit is
        configurable.
        """
        maximum = getattr(limits, name.upper()) if maximum is None else maximum
        assert maximum > 0, f"{name} is not a limit"
        self._limits[name] = _Limit(maximum, measure, remedy)

    def ratios(self) -> dict[str, float]:
        """Return the used fraction of each limit by name."""
        return {
            name: round(self._usage(limit)[0] / limit.maximum, 4)
            for name, limit in self._limits.items()
        }

    def warnings(self, *, is_idle: bool = False) -> tuple[LimitWarning, ...]:
        """Return the limits of which ``LIMIT_WARN_PERCENT`` or more is in use.

        An idle node measures them only as often as it runs its routine tasks.
        """
        cache_s = IDLE_TASK_INTERVAL_S if is_idle else _WARNINGS_CACHE_S
        if (now_s := self._now_s()) >= self._warnings_measured_at_s + cache_s:
            self._warnings_measured_at_s = now_s
            measured = ((name, limit, *self._usage(limit)) for name, limit in self._limits.items())
            self._warnings = tuple(
                LimitWarning(name, used, limit.maximum, user, limit.remedy)
                for name, limit, used, user in measured
                if is_nearly_reached(used, limit.maximum)
            )
        return self._warnings

    def _usage(self, limit: _Limit) -> Usage:
        """Measure a limit, unless a slow measurement, such as a scan of many topics, is recent."""
        if (now_s := self._now_s()) >= limit.usage_expires_at_s:
            started_s = self._cpu_time_s()
            limit.usage = limit.measure()
            if (cost_s := self._cpu_time_s() - started_s) >= _SLOW_MEASUREMENT_S:
                limit.usage_expires_at_s = now_s + min(_REUSE_FACTOR * cost_s, _REUSE_S_MAX)
        return limit.usage


def is_nearly_reached(used: int, maximum: int) -> bool:
    """Return True if this usage of a limit causes a warning."""
    return 100 * used >= LIMIT_WARN_PERCENT * maximum
