"""The components that upload sealed windows and drop them from the disk."""

import asyncio
from typing import Final

from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.commit.lost_batches import LostBatches
from sprawl.cloud.plan.deferred_slots import DeferredSlots
from sprawl.cloud.upload.backlog_handover import BacklogHandover
from sprawl.cloud.upload.builder import SegmentBuilder
from sprawl.cloud.upload.early_uploader import EarlyUploader
from sprawl.cloud.upload.pacing import UploadPacing
from sprawl.cloud.upload.started_builds import StartedBuilds
from sprawl.cloud.upload.steps import UploadSteps
from sprawl.cloud.upload.uploader import Uploader
from sprawl.cloud.upload.window_tracker import WindowTracker
from sprawl.cloud.wiring.connection import Connection


class Uploads:
    """The upload loop and its steps. The loop also runs the ``janitor``, between uploads."""

    def __init__(self, connection: Connection, janitor: Janitor, lost_batches: LostBatches) -> None:
        log, membership, remote = connection.log, connection.membership, connection.prefix.remote
        self.deferred_slots: Final = DeferredSlots(log, connection.window_queries)
        started = StartedBuilds(log)
        self.window_tracker: Final = WindowTracker(
            log,
            deferred=self.deferred_slots,
            started=started,
            window_queries=connection.window_queries,
            planner=connection.planner,
            leads_any_slot=lambda: bool(log.engine.led_slots()),
            # Waiting for the other nodes can take arbitrarily long.
            trusts_indexes=not connection.binding.is_waiting,
        )
        self.early_uploader: Final = EarlyUploader(
            log,
            scheduler=connection.scheduler,
            coordinator=connection.coordinator,
            health=connection.health,
            window_queries=connection.window_queries,
            peers=membership.peers,
        )
        self._pacing: Final = UploadPacing(connection.planner, remote)
        self.builder: Final = SegmentBuilder(
            log,
            remote=remote,
            recorder=connection.recorder,
            window_queries=connection.window_queries,
            peers=membership.peers,
            transactions=connection.transaction_scanner,
            pacing=self._pacing,
            lost_batches=lost_batches,
        )
        self.steps: Final = UploadSteps(
            log,
            session=connection.session,
            builder=self.builder,
            deferred=self.deferred_slots,
            started=started,
            coordinator=connection.coordinator,
        )
        connection.on_prefix_changed = self.steps.forget_builds
        self.handover: Final = BacklogHandover(log, connection.session, membership.peers)
        connection.describe_upload_hold = self.handover.describe_hold
        self.uploader: Final = Uploader(
            scheduler=connection.scheduler,
            session=connection.session,
            tracker=self.window_tracker,
            steps=self.steps,
            pacing=self._pacing,
            deferred=self.deferred_slots,
            coordinator=connection.coordinator,
            early_uploader=self.early_uploader,
            handover=self.handover,
            janitor=janitor,
            disk=log.disk,
        )

    async def run(self) -> None:
        """Upload windows until cancelled."""
        await asyncio.gather(self.uploader.run(), self._pacing.run(), self.early_uploader.run())
