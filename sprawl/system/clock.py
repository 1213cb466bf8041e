"""Injectable clocks, delays and time formatting.

Only the composition root and the CLI read the system clock directly; other code receives a
``Clock``. Timestamps use RFC 3339. Durations use Go's ``time.Duration`` format, as the legacy API
and its settings do.
"""

import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, Protocol
from weakref import WeakKeyDictionary

SECOND_NS: Final = 1_000_000_000

# The time of each event loop's first tick. Nodes on one host must not tick together, or they would
# compete for its cores.
_first_tick_s: Final = WeakKeyDictionary[object, float]()

_UNITS_NS: Final = {
    "ns": 1,
    "µs": 1_000,
    "ms": 1_000_000,
    "m": 60 * SECOND_NS,
}


class Clock(Protocol):
    """A source of time, in integer nanoseconds."""

    def now_ns(self) -> int:
        """Return wall-clock time since the Unix epoch, which may jump."""

    def monotonic_ns(self) -> int:
        """Return monotonic time from an arbitrary origin, excluding system suspend."""

    def slept_ns(self) -> int:
        """Return the time spent in system suspend, from an arbitrary origin."""


if sys.platform == "darwin":
    _CLOCK_INCLUDING_SUSPEND: Final = time.CLOCK_MONOTONIC_RAW
else:
    _CLOCK_INCLUDING_SUSPEND: Final = time.CLOCK_BOOTTIME


class SystemClock:
    """The operating system's clocks."""

    now_ns = staticmethod(time.time_ns)
    monotonic_ns = staticmethod(time.monotonic_ns)

    def slept_ns(self) -> int:
        """Return the time spent suspended. A delay between the two reads can only lower it."""
        return time.clock_gettime_ns(_CLOCK_INCLUDING_SUSPEND) - time.monotonic_ns()


def until_next_tick(interval_s: float) -> float:
    """Return the delay until the next multiple of ``interval_s`` since the event loop's first tick.

    Periodic tasks that sleep for this delay share their wake-ups, which are most of an idle node's
    CPU time. The delay is at least half the interval, so a late tick is not followed by a burst.
    """
    # The command line imports this module too, and starts faster without asyncio.
    import asyncio

    loop = asyncio.get_running_loop()
    now_s = loop.time()
    elapsed_s = now_s - _first_tick_s.setdefault(loop, now_s)
    return 1.5 * interval_s - (elapsed_s + interval_s / 2) % interval_s


def backoff[T: (int, float)](first: T, maximum: T) -> Iterator[T]:
    """Yield pauses without end: ``first``, and then twice the previous one, up to ``maximum``."""
    pause = first
    while True:
        yield pause
        pause = min(2 * pause, maximum)


def rfc3339(unix_ns: int) -> str:
    """Format a timestamp in UTC without trailing zeros, such as ``2026-01-02T03:04:05.678Z``."""
    seconds, fraction = divmod(unix_ns, SECOND_NS)
    head = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    tail = f".{fraction:09d}".rstrip("0") if fraction else ""
    return f"{head}{tail}Z"


def go_duration(elapsed_ns: int) -> str:
    """Format a duration as Go does: ``3h21m15.2s``, ``1.5ms``, ``2µs``, ``7ns`` or ``0s``."""
    if elapsed_ns < 0:
        return "-" + go_duration(-elapsed_ns)
    if elapsed_ns == 0:
        return "0s"
    if elapsed_ns < SECOND_NS:
        unit = "ns" if elapsed_ns < 1_000 else "µs" if elapsed_ns < 1_000_000 else "ms"
        return _decimal(elapsed_ns, _UNITS_NS[unit]) + unit
    minutes, rest_ns = divmod(elapsed_ns, _UNITS_NS["m"])
    hours, minutes = divmod(minutes, 60)
    text = _decimal(rest_ns, SECOND_NS) + "s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{hours}h{text}" if hours else text


def _decimal(value: int, unit: int) -> str:
    whole, rest = divmod(value, unit)
    if rest == 0:
        return str(whole)
    digits = len(str(unit)) - 1
    return f"{whole}." + f"{rest:0{digits}d}".rstrip("0")
