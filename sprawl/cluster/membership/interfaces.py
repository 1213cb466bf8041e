"""Interfaces through which membership uses the rest of the node."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from sprawl._native import Engine
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.load import Load
from sprawl.cluster.replication import ReplicatedLog
from sprawl.cluster.slot_copies import SlotCopies, StoredLog
from sprawl.cluster.view import ClusterView
from sprawl.errors import SprawlError
from sprawl.system.clock import Clock

if TYPE_CHECKING:
    from sprawl.cloud.tier import CloudTier


class Log(ReplicatedLog, StoredLog, Protocol):
    """The local log, as the cluster uses it."""

    async def rewrite_windows(self, copies: SlotCopies, /) -> None:
        """Reclaim the space of dropped slots and refill pruned ones. Run until cancelled."""


class LocalData(Struct, frozen=True, kw_only=True):
    """The data of this node that the cluster routes to and replicates."""

    engine: Engine
    log: Log | None
    """None on a memory-only node that started alone."""
    cloud: CloudTier | None
    describe: Callable[[], str]
    """Describes the user data on this node, or returns "" if there is none."""
    list_topics: Callable[[], tuple[int, list[str]]]
    """Returns the local topic count and some topic names."""
    restart_with_log: Callable[[str], None]
    """Restarts a memory-only node with a log that can be replicated, for the given reason."""


class NodeClock(Protocol):
    """Node time, which stays in the past after a start until it is synchronized."""

    @property
    def now_ns(self) -> Callable[[], int]:
        """Returns node time."""

    @property
    def is_synchronized(self) -> bool:
        """Whether node time has reached the present."""

    def reported_ns(self) -> int:
        """Return node time or, before ``synchronize``, the time that the wall clock suggests."""

    async def synchronize(self, offset_s: float = 0, *, has_data: bool = True) -> None:
        """Advance node time to ``reported_ns`` plus ``offset_s``. Only the first call has effect."""


class NodeRuntime(Struct, frozen=True, kw_only=True):
    """The process that the cluster components run in."""

    clock: Clock
    node_clock: NodeClock
    spawn: Spawn
    load: Callable[[], Load]
    """Returns this node's current load."""
    publish_view: Callable[[ClusterView], None]
    """Makes a new view of the cluster visible to request handlers."""
    fail: Callable[[SprawlError], None]
    """Stops the node with an error."""
    restart: Callable[[str], None]
    """Restarts the node unchanged, for the given reason."""


class BootHistory(Protocol):
    """The data directory's record of which runs (boots) of the node it announced to a cluster.

    If the cluster knows a boot counter that is not recorded here, the directory is a stale copy.
    """

    def may_have_announced(self, start: int) -> bool:
        """Return True if the run with boot counter ``start`` may have registered from this disk."""

    @property
    def last_announced_boot(self) -> int:
        """The latest boot counter that a cluster may know."""

    def record_announcement(self, known: int | None = None) -> None:
        """Persist this run's boot counter before it is announced to the cluster.

        ``known`` is a boot counter that the cluster has confirmed. Earlier ones are forgotten.
        """

    def has_missed(self, start: int) -> bool:
        """Return True if the run with boot counter ``start`` shows this directory to be stale.

        Such a run used another disk, after the last run that the cluster confirmed for this one.
        """

    @property
    def replaces(self) -> int:
        """The boot counter of the member to replace after a stale disk was set aside, or 0."""

    def schedule_resync(self, start: int, seeds: Sequence[str]) -> Path:
        """Mark the directory stale and return the path that the next startup moves its data to.

        The node then asks ``seeds`` to admit it in place of its run with boot counter ``start``.
        """

    def finish_resync(self) -> None:
        """Persist that the node has joined, which clears ``replaces``."""

    @property
    def feature_level(self) -> int:
        """The feature level that this node announces."""

    def record_feature_level(self, level: int) -> None:
        """Persist a feature level before it is announced. Raises StartError."""

    @property
    def created_level(self) -> int:
        """The feature level at which this node's cluster was created."""

    @property
    def holds_since_ns(self) -> int:
        """The Unix time before which messages may lack their retention holds, or 0 if unset."""

    def record_cluster_origin(self, created_level: int, holds_since_ns: int) -> None:
        """Persist these two values of a cluster that the node joins or creates. Raises StartError."""
