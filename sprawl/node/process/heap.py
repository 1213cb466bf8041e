"""Return freed heap memory to the operating system after a load spike.

The C library otherwise keeps its peak allocation. Trimming blocks allocations for milliseconds, so
it runs in a thread and never under load. See malloc_trim(3) and mallopt(3).
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from sprawl.limits import HEAP_IDLE_COUNT, HEAP_LOAD_BYTES, KAFKA_TURN_BYTES_MAX

BUFFER_GAUGES: Final = ("buffered_bytes", "held_answers_bytes", "unsent_bytes", "unsynced_bytes")
"""Gauges of buffered data: partial requests, unsent responses and data awaiting fsync."""

TRIM_INTERVAL_TICKS: Final = 120
"""Not every peak is in the gauges: a failover, for example, leaves megabytes of free heap."""

# From malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def held_bytes(gauges: Mapping[str, int]) -> int:
    """Return the bytes buffered in partial requests, unsent responses and unsynced writes."""
    return sum(gauges[name] for name in BUFFER_GAUGES)


def use_single_arena() -> None:
    """Make threads started from now on share one malloc arena.

    By default glibc gives each thread an arena whose free tail ``trim`` cannot release, which
    wastes tens of MiB after a spike.
    """
    _call_libc("mallopt", _M_ARENA_MAX, 1)


def retain_fetch_buffers() -> None:
    """Keep enough free heap for the pages and response of a Kafka Fetch.

    By default glibc may release that memory after each response, and fault it in for the next.
    """
    _call_libc("mallopt", _M_MMAP_THRESHOLD, 2 * KAFKA_TURN_BYTES_MAX)
    _call_libc("mallopt", _M_TRIM_THRESHOLD, 8 * KAFKA_TURN_BYTES_MAX)


def trim() -> None:
    """Release free heap memory, if the C library supports it."""
    _call_libc("malloc_trim", 0)


def _call_libc(name: str, *arguments: int) -> None:
    """Call a C library function if it exists."""
    import ctypes

    function = getattr(ctypes.CDLL(None), name, None)
    if function is not None:
        function(*arguments)


class HeapTrimmer:
    """Trims the heap when the load drops, and regularly while it is low. Call ``tick`` once a second."""

    def __init__(self, held_bytes: Callable[[], int], trim: Callable[[], None] = trim) -> None:
        self._held_bytes = held_bytes
        self._trim = trim
        self._ticks_until_trim = TRIM_INTERVAL_TICKS

    async def tick(self) -> None:
        """Trim once the load has been low for ``HEAP_IDLE_COUNT`` ticks, or the interval has passed."""
        if self._held_bytes() >= HEAP_LOAD_BYTES:
            self._ticks_until_trim = HEAP_IDLE_COUNT
            return
        self._ticks_until_trim -= 1
        if not self._ticks_until_trim:
            self._ticks_until_trim = TRIM_INTERVAL_TICKS
            await asyncio.to_thread(self._trim)
