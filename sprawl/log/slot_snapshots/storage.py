"""The disk tier's snapshot operations, gathered for replication."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl._native import Engine
from sprawl.log.recovery import INSTALL_STATE
from sprawl.log.slot_snapshots.export import SnapshotExporter
from sprawl.log.slot_snapshots.install import SnapshotInstaller
from sprawl.log.snapshot.receive import (
    delete_quarantined_log,
    has_quarantined_log,
    keep_quarantined_log,
)
from sprawl.log.starts import last_boot_number
from sprawl.log.tier import DiskTier

_log: Final = logging.getLogger("sprawl.log")


class DiskSnapshots:
    """Implements ``SnapshotStorage``. ``flush`` starts the commit of appended entries."""

    def __init__(
        self, engine: Engine, disk: DiskTier, flush: Callable[[], None], bytes_per_second: int
    ) -> None:
        self._disk = disk
        self.bytes_per_second: Final = bytes_per_second
        self.saved_state: Final = disk.store.state_get(INSTALL_STATE) or b""
        exporter = SnapshotExporter(engine, disk)
        self.read: Final = exporter.read
        self.corrupt_slots: Final = exporter.corrupt_slots
        self.drop: Final = disk.floors.drop
        self.install: Final = SnapshotInstaller(engine, disk, flush).install

    @property
    def is_lost(self) -> bool:
        """Whether the log was discarded as corrupt, and has not been restored yet."""
        return self._disk.replica.is_lost

    async def save(self, state: bytes) -> None:
        """Store the receiver's state."""
        await self._disk.maintenance.put_states({INSTALL_STATE: state})

    async def keep_corrupt_log(self) -> None:
        """Prevent the automatic deletion of the corrupt log that was set aside, if there is one."""
        store = self._disk.store

        def keep() -> None:
            if has_quarantined_log(store.path.parent):
                path = keep_quarantined_log(store.path.parent, last_boot_number(store))
                _log.warning(
                    "Slot leaders were elected without this node's corrupt log, which is kept in "
                    "%s. If another replica was corrupt too, it may have the only copy of recent "
                    "messages; otherwise delete it",
                    path,
                )

        await self._disk.pool.run(keep)

    async def mark_restored(self) -> None:
        """Record that a lost log has been fetched again, and delete the corrupt one."""
        await self._disk.replica.mark_restored()
        await self._disk.pool.run(partial(delete_quarantined_log, self._disk.store.path.parent))
