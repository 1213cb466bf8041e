"""A recovered log in use: its store, the threads that access it, and its integrity checks.

Sealing, reads, repair, cleanup and compaction all build on ``OpenLog``. ``DiskTier`` adds them.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from sprawl.errors import SprawlError
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.checkpoint.checkpointer import Checkpointer
from sprawl.log.index.corruption import CorruptionRegistry
from sprawl.log.index.windows import Windows
from sprawl.log.recovery.index_repair import IndexRepair
from sprawl.log.recovery.replica_status import ReplicaStatus
from sprawl.log.recovery.restore import RecoveredLog
from sprawl.log.recovery.scrub import Scrubber
from sprawl.log.store.committer import Committer, SyncProgress
from sprawl.log.store.log_writer import EngineSource, JournaledWriter
from sprawl.log.store.read_pool import DiskPool
from sprawl.system.clock import SECOND_NS, Clock

_log: Final = logging.getLogger("sprawl.log")


class WindowPins:
    """Tracks the snapshot transfers and backups that need the windows to stay unchanged."""

    def __init__(self, clock: Clock) -> None:
        self.is_backup_running: Callable[[], bool] = lambda: False
        self.held_lsn: Callable[[], int | None] = lambda: None
        """Returns the position from which a backup needs the windows even if space runs low."""
        self._clock: Final = clock
        self._expiry_ns: Final[dict[str, int]] = {}

    def pin(self, receiver: str, seconds: int) -> None:
        """Suspend the deletion and cleaning of windows for a snapshot, unless space runs low."""
        self._expiry_ns[receiver] = self._clock.monotonic_ns() + seconds * SECOND_NS

    def is_pinned(self) -> bool:
        """Return True during a snapshot transfer or a backup."""
        is_sending = self._clock.monotonic_ns() < max(self._expiry_ns.values(), default=0)
        return is_sending or self.is_backup_running()


class OpenLog:
    """One log and its engine. Create it on the event loop.

    Write only through ``committer``, and read on ``pool``. ``on_failed`` is the committer's callback.
    """

    def __init__(
        self,
        recovered: RecoveredLog,
        *,
        clock: Clock,
        now_ns: Callable[[], int],
        on_failed: Callable[[SprawlError], None],
    ) -> None:
        store, engine = recovered.store, recovered.engine
        self.store: Final = store
        self.engine: Final = engine
        self.windows: Final = Windows(store.index, recovered.windows, recovered.groups)
        self.key_sources: Final = recovered.key_sources
        self.catalogue: Final = recovered.catalogue
        self.has_cloud: Final = self.catalogue is not None
        self.is_cloud_pending: Callable[[], bool] = lambda: False
        """Returns whether uploads wait until all nodes have enabled the cloud tier."""
        self.locator: Final = PartitionLocator(engine, self.catalogue)
        self.clock: Final = clock
        self.now_ns: Final = now_ns
        self.on_failed: Final = on_failed
        self.is_full = False
        """Whether a write is waiting for space on the file system."""
        self.pins: Final = WindowPins(clock)

        self.pool: Final = DiskPool()
        if self.has_cloud:
            store.expect_reads()
        # Everything that the engine holds after recovery came from disk.
        self.synced: Final = SyncProgress(engine.head_lsn())
        writer = JournaledWriter(store, recovered.journal)
        self.committer: Final = Committer(
            store,
            writer,
            EngineSource(engine, writer),
            clock=clock,
            on_durable=self.synced.on_durable,
            on_full=self._on_full,
            on_failed=on_failed,
        )
        self.checkpointer: Final = Checkpointer(
            store, engine, self.committer, self.pool.run, now_ns, self.key_sources
        )
        self.replica: Final = ReplicaStatus(
            store, self.committer.put_states, has_cloud=self.has_cloud
        )

        self.corruption: Final = CorruptionRegistry(self.windows, engine.topics.is_known)
        for found in recovered.corrupt:
            self.corruption.record_unindexed(found.lsn, found.header, found.why)
        self.scrubber: Final = Scrubber(
            store, self.windows, self.committer, run=self.pool.run, corruption=self.corruption
        )
        self.index_repair: Final = IndexRepair(self.scrubber, self.pool.run)

    @property
    def frees_space_by_upload(self) -> bool:
        """Whether a full disk waits for uploads, instead of discarding messages."""
        return self.has_cloud and not self.is_cloud_pending()

    def sealed_lsn(self) -> int:
        """Return the end of the last window, even if it has been deleted. Blocks."""
        windows = self.windows.all
        return windows[-1].end_lsn if windows else self.store.start_lsn()

    def stored_lsn(self) -> int:
        """Return the end of the log in the store, which lacks the newest commits. Blocks."""
        return max(self.sealed_lsn(), self.store.payloads.bounds()[1])

    def _on_full(self, is_full: bool) -> None:
        self.is_full = is_full
        self.engine.storage.set_disk_full(is_full)
        if is_full:
            _log.error("the disk is full: publishes are rejected with 507, reads continue")
        else:
            _log.warning("the disk has space again: accepting publishes")


def log_task_failure(task: asyncio.Task[object]) -> None:
    """Log the error of a finished background task that nothing awaits."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("%s failed: %s", task.get_name(), error, exc_info=error)
