"""Keep the work for one large request from blocking the event loop."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Final

from sprawl.limits import KIB

_TIME_SLICE_S: Final = 0.002
INLINE_BYTES_MAX: Final = 64 * KIB
"""The largest input that is parsed on the event loop where a thread can do it."""


async def offload_if_large[T](size_bytes: int, work: Callable[[], T]) -> T:
    """Run ``work``, on a thread if its input is large. Native code in it must release the GIL."""
    return work() if size_bytes <= INLINE_BYTES_MAX else await asyncio.to_thread(work)


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield ``items``, and let other tasks run whenever the loop has used up a time slice.

    Shared state may change between any two items.
    """
    due_s = time.monotonic() + _TIME_SLICE_S
    for item in items:
        if time.monotonic() >= due_s:
            await asyncio.sleep(0)
            due_s = time.monotonic() + _TIME_SLICE_S
        yield item
