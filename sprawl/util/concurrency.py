"""Run many requests, a bounded number at a time."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

_REQUESTS_MAX: Final = 16


async def map_concurrently[T, R](
    request: Callable[[T], Awaitable[R]],
    items: Iterable[T],
    limit: int = _REQUESTS_MAX,
) -> list[R]:
    """Return the result of ``request`` for each item, in order.

    After a failure it starts no further request, and raises once the others have finished.
    """
    pending = deque(enumerate(items))
    results: dict[int, R] = {}

    async def run_pending() -> None:
        try:
            while pending:
                index, item = pending.popleft()
                results[index] = await request(item)
        finally:
            pending.clear()

    tasks = [run_pending() for _ in range(min(len(pending), limit))]
    for error in await asyncio.gather(*tasks, return_exceptions=True):
        if error is not None:
            raise error
    return [results[index] for index in range(len(results))]
