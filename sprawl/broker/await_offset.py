"""Retry an operation until an offset assigned by another leader has been replicated here."""

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from sprawl.broker.engine import Engine
from sprawl.errors import InvalidRequest, Unavailable
from sprawl.limits import OFFSET_WAIT_S

AHEAD: Final = "offset_out_of_range"
"""Error code for an offset past the local end of a partition. Replication may resolve it."""

_FIRST_RETRY_S: Final = 0.01
_T = TypeVar("_T")


async def await_offset(engine: Engine, operation: Callable[[], _T]) -> _T:
    """Return the result of ``operation``, retrying until its offset is replicated to this node.

    ``operation`` must have no effect when it raises. There is no retry if this node leads all
    slots. After ``OFFSET_WAIT_S``, re-raises its error, or raises Unavailable if this node is still
    catching up with a leader.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + OFFSET_WAIT_S
    wait_s = _FIRST_RETRY_S
    while True:
        try:
            return operation()
        except InvalidRequest as error:
            if error.code != AHEAD or engine.leads_all:
                raise
            if loop.time() >= deadline:
                if engine.has_all:
                    raise
                raise Unavailable(
                    f"{error.detail}; the partition's leader is unreachable, retry later",
                    retry_after_s=1,
                ) from error
        await asyncio.sleep(min(wait_s, max(0, deadline - loop.time())))
        # Back off, because each attempt may scan all topics.
        wait_s *= 2
