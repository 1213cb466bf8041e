"""A node that appends its event loop's stalls to the file ``$STALLS_FILE``, in ms of CPU time.

A stall is the time between two runs of a 1 ms timer, so it is an upper bound. It counts the event
loop's thread or, if ``$STALLS_ALL_THREADS`` is set, all threads, which includes waiting for the GIL.
"""

import asyncio
import os
import sys
import time
from pathlib import Path
from unittest.mock import patch

from sprawl.cli.node import main
from sprawl.node.node import Node

_REPORTED_MS_MIN = 0.5
_start = Node.start
_clock = time.process_time if os.environ.get("STALLS_ALL_THREADS") else time.thread_time


def _tick(previous_s: float) -> None:
    if (stall_ms := 1000 * (_clock() - previous_s)) > _REPORTED_MS_MIN:
        with Path(os.environ["STALLS_FILE"]).open("a") as file:
            print(stall_ms, file=file)
    asyncio.get_running_loop().call_later(0.001, _tick, _clock())


async def _start_with_timer(node: Node) -> None:
    await _start(node)
    _tick(_clock())


if __name__ == "__main__":
    with patch.object(Node, "start", _start_with_timer):
        sys.exit(main())
