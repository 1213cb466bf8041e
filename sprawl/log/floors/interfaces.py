"""The parts of the disk tier that drops and space reclamation use."""

from collections.abc import Callable
from typing import Protocol

from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.compaction.compactor import Compactor
from sprawl.log.index.corruption import CorruptionRegistry
from sprawl.log.index.windows import Windows
from sprawl.log.pruning import Pruning
from sprawl.log.recovery.index_repair import IndexRepair
from sprawl.log.seal.sealer import WindowSealer
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.read_pool import DiskPool


class Disk(Protocol):
    """The components of a running disk tier."""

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
    def sealer(self) -> WindowSealer:
        """Seals the log below a new floor."""

    @property
    def maintenance(self) -> LogMaintenance:
        """Retention and cleaning, which a drop suspends."""

    @property
    def compactor(self) -> Compactor:
        """Key compaction, which a drop suspends."""

    @property
    def pruning(self) -> Pruning:
        """The pruned batches, which a drop forgets."""

    @property
    def catalogue(self) -> Catalogue | None:
        """The cloud index, or None without a cloud tier."""

    @property
    def index_repair(self) -> IndexRepair:
        """Rebuilds corrupt indexes."""

    @property
    def corruption(self) -> CorruptionRegistry:
        """The known corrupt ranges."""

    @property
    def is_backup_running(self) -> Callable[[], bool]:
        """Returns True during a backup, when windows must not change."""
