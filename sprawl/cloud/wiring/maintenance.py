"""The components that rewrite and delete committed segments."""

import asyncio
from typing import Final

from sprawl import jobs
from sprawl.cloud.cleanup.compaction import SegmentRewriter
from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.cleanup.preparation import Preparation
from sprawl.cloud.cleanup.reclaimer import Reclaimer
from sprawl.cloud.cleanup.revisions import Revisions
from sprawl.cloud.cleanup.usage_meter import UsageMeter
from sprawl.cloud.plan.scheduler import POLL_INTERVAL_S
from sprawl.cloud.wiring.connection import Connection
from sprawl.features import Feature
from sprawl.log.store.read_pool import RunInPool


class Maintenance:
    """Key compaction, reclaiming and deletion."""

    def __init__(self, connection: Connection, preparation: Preparation, run: RunInPool) -> None:
        log, membership, recorder = connection.log, connection.membership, connection.recorder
        self.revisions: Final = Revisions(log, recorder, owner_epoch=connection.epoch_if_may_write)
        self.janitor: Final = Janitor(log, recorder, on_stray_revision=self.revisions.invalidate)
        self.rewriter: Final = SegmentRewriter(
            log.engine,
            log.catalogue,
            self.revisions,
            run,
            peers=membership.peers,
            is_writable=connection.owns_bucket,
        )
        self.reclaimer: Final = Reclaimer(
            recorder,
            self.revisions,
            preparation,
            peers=membership.peers,
            is_supported=lambda: membership.supports(Feature.BUCKET_RECLAIM),
        )
        self.usage_meter: Final = UsageMeter(log)

    async def run(self) -> None:
        """Run the jobs until cancelled. They do nothing unless this node may write."""
        await asyncio.gather(
            self.reclaimer.run(),
            jobs.every("cloud.replacements", POLL_INTERVAL_S, self._finish_replacements),
        )

    async def _finish_replacements(self) -> None:
        if self.revisions.has_stray_revisions:
            await self.revisions.recover()
