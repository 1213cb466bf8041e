"""Spread a long loop over several event loop iterations, so that other requests are served."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import Final

_TIME_SLICE_S: Final = 0.002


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
