"""Retry a call to slot leaders while leadership changes."""

import asyncio
from collections.abc import Awaitable, Callable

from sprawl.errors import Unavailable
from sprawl.limits import SHARD_RETRY_S


async def call_leaders[Result](
    attempt: Callable[[], Awaitable[Result]], wait_s: float, interval_s: float = SHARD_RETRY_S
) -> Result:
    """Return the result of ``attempt``, which looks up the current leaders and calls them.

    An attempt that raises ``no_leader_error`` is repeated for ``wait_s``. Then that error is raised.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_s
    while True:
        try:
            return await attempt()
        except Unavailable as error:
            if error.code != "no_leader" or loop.time() >= deadline_s:
                raise
        await asyncio.sleep(interval_s)


def no_leader_error(detail: str) -> Unavailable:
    """Return the error for a request that has had no effect and may be routed again."""
    return Unavailable(detail, code="no_leader", retry_after_s=1)
