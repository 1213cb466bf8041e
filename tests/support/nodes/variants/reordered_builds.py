"""A node that builds up to six windows at once, and whose later builds overtake the earlier ones."""

import asyncio
import logging

from sprawl.cloud.plan import pipeline
from sprawl.cloud.plan.planner import Expedited, UploadPlanner
from sprawl.cloud.upload.builder import BuildLost, SegmentBuilder

RUNNING = "concurrent builds: %d"
LOST = "the worker has discarded a build that is needed"

_log = logging.getLogger("sprawl.log")


def _patch():
    take, build, put = UploadPlanner.take, SegmentBuilder.build, SegmentBuilder.put
    running = []

    def expedite_and_take(self, *arguments):
        self.receive(Expedited(), self._now_ns)
        return take(self, *arguments)

    async def build_newest_first(self, window, *arguments):
        running.append(window.first_lsn)
        _log.warning(RUNNING, len(running))
        try:
            await asyncio.sleep(0.5)
            while max(running) > window.first_lsn:
                await asyncio.sleep(0.02)
            return await build(self, window, *arguments)
        finally:
            running.remove(window.first_lsn)

    async def put_or_log(*arguments):
        try:
            await put(*arguments)
        except BuildLost:
            _log.warning(LOST)
            raise

    pipeline.expedited_builds_max = lambda *_: 6
    UploadPlanner.take = expedite_and_take
    SegmentBuilder.build, SegmentBuilder.put = build_newest_first, put_or_log


if __name__ == "__main__":
    from sprawl.cli.node import main

    _patch()
    raise SystemExit(main())
