"""A node that empties the trash at once, and runs a full pass over the bucket on request.

A file ``<data directory>.pass`` holds the request id, and is deleted when the pass is done.
"""

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

from sprawl.cli.node import main
from sprawl.cloud.cleanup.reclaimer import Reclaimer
from sprawl.errors import SprawlError
from tests.support.nodes.variants.timers import set_constant, tolerate_stalls


def _install_trigger(trigger):
    run = Reclaimer.run

    async def poll(reclaimer):
        while True:
            await asyncio.sleep(0.1)
            with suppress(FileNotFoundError, SprawlError):
                progress = await reclaimer.request_full_pass(trigger.read_text())
                if progress.is_done and not progress.error:
                    trigger.unlink()

    async def run_and_poll(self):
        await asyncio.gather(run(self), poll(self))

    Reclaimer.run = run_and_poll


if __name__ == "__main__":
    set_constant("limits.CLOUD_RECLAIM_INTERVAL_S", int(os.environ.get("RECLAIM_S", "3600")))
    set_constant("cloud.cleanup.reclaimer._SCAN_PAUSE_FACTOR", 0)
    set_constant("limits.JANITOR_INTERVAL_S", 2)
    set_constant("limits.JANITOR_LATE_S", 2)
    set_constant("limits.COVERED_KEPT_S", 0)
    set_constant("limits.COMPACTION_INTERVAL_S", 3600)
    set_constant("cloud.commit.grace_periods.ABORTED_GRACE_S", 0)
    tolerate_stalls()
    _install_trigger(Path(sys.argv[-1].partition("=")[2] + ".pass"))
    raise SystemExit(main())
