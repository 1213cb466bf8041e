"""The parts of the engine and the disk tier that batch repair uses."""

from typing import Protocol

from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.index.corruption import CorruptionRegistry
from sprawl.log.index.windows import Windows
from sprawl.log.recovery.index_repair import IndexRepair
from sprawl.log.recovery.replica_status import ReplicaStatus
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.read_pool import DiskPool


class Engine(Protocol):
    """The engine operation that decides which batches are still live."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Return True if the partition exists and ``end`` is above its log start offset."""


class Disk(Protocol):
    """The components of a running disk tier."""

    @property
    def replica(self) -> ReplicaStatus:
        """The replication flags of the log."""

    @property
    def store(self) -> LogStore:
        """The stored log."""

    @property
    def windows(self) -> Windows:
        """The sealed windows."""

    @property
    def pool(self) -> DiskPool:
        """The threads for blocking reads."""

    @property
    def committer(self) -> Committer:
        """The only writer of the store."""

    @property
    def maintenance(self) -> LogMaintenance:
        """Stores the record of losses."""

    @property
    def index_repair(self) -> IndexRepair:
        """Rebuilds corrupt indexes."""

    @property
    def corruption(self) -> CorruptionRegistry:
        """The known corrupt ranges."""
