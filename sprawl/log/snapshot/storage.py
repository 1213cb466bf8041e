"""The disk tier's snapshot operations, gathered for replication."""

from collections.abc import Callable
from typing import Final

from sprawl._native import Engine
from sprawl.log.recovery.replica_status import INSTALL_STATE
from sprawl.log.repair.service import DiskRepairs
from sprawl.log.snapshot.export import SnapshotExporter
from sprawl.log.snapshot.install import SnapshotInstaller
from sprawl.log.tier import DiskTier


class DiskSnapshots:
    """Implements ``SnapshotStorage``. ``flush`` starts the commit of appended entries."""

    def __init__(
        self, engine: Engine, disk: DiskTier, flush: Callable[[], None], bytes_per_second: int
    ) -> None:
        self._disk = disk
        self.bytes_per_second: Final = bytes_per_second
        self.saved_state: Final = disk.store.state.get(INSTALL_STATE) or b""
        self.repairs: Final = DiskRepairs(disk, disk.batch_repair)
        exporter = SnapshotExporter(engine, disk)
        self.read: Final = exporter.read
        self.corrupt_slots: Final = exporter.corrupt_slots
        self.drop: Final = disk.slot_dropper.drop
        self.install: Final = SnapshotInstaller(engine, disk, flush).install

    @property
    def is_lost(self) -> bool:
        """Whether the log was discarded as corrupt, and has not been restored yet."""
        return self._disk.replica.is_lost

    async def save(self, state: bytes) -> None:
        """Store the receiver's state."""
        await self._disk.committer.put_states({INSTALL_STATE: state})

    async def mark_restored(self) -> None:
        """Record that a lost log has been fetched again, and delete the corrupt one."""
        await self._disk.replica.mark_restored()
        await self.repairs.quarantined.delete()
