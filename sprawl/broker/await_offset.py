"""Goes to an offset that another node may have given a moment ago.

In: what fails with an offset ahead of the end. Out: what it gives once this node has heard of that offset. Invariant: where this
node leads everything, nobody waits. Source: docs/design/delivery.md.
"""

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from sprawl.broker.engine import Engine
from sprawl.errors import InvalidRequest, Unavailable
from sprawl.limits import LEADER_WORD_S

AHEAD: Final = "offset_out_of_range"
"""The code of an error that may be over in a moment."""

_FIRST_LOOK_S: Final = 0.01
_T = TypeVar("_T")


async def await_offset(engine: Engine, go: Callable[[], _T]) -> _T:
    """What ``go`` gives. It changes nothing when it raises.

    Raises what it raises; Unavailable when a leader has not said yet what it has.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + LEADER_WORD_S
    wait_s = _FIRST_LOOK_S
    while True:
        try:
            return go()
        except InvalidRequest as error:
            if error.code != AHEAD or engine.leads_all:
                raise
            if loop.time() >= deadline:
                if engine.has_all:
                    raise
                raise Unavailable(
                    f"{error.detail}; another node leads it and cannot be asked now: try again",
                    retry_after_s=1,
                ) from error
        await asyncio.sleep(min(wait_s, max(0, deadline - loop.time())))
        # A look may go through all topics.
        wait_s *= 2
