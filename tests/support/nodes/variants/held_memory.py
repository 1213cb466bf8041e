"""A node that ignores tier moves while the file ``<data directory>.hold`` exists.

A test can thus give each replica its own window boundaries. Uploaded windows are dropped at once.
"""

import asyncio
import sys
from pathlib import Path

from sprawl.cli.node import main
from sprawl.log.tier import DiskTier
from tests.support.nodes.variants.timers import set_constant, tolerate_stalls

if __name__ == "__main__":
    hold, evict = Path(sys.argv[-1].partition("=")[2] + ".hold"), DiskTier.evict_memory

    async def evict_unless_held(self):
        if not await asyncio.to_thread(hold.exists):
            await evict(self)

    DiskTier.evict_memory = evict_unless_held
    set_constant("limits.COVERED_KEPT_S", 0)
    tolerate_stalls()
    raise SystemExit(main())
