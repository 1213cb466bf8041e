"""The interfaces through which the replication driver uses the rest of the node."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from sprawl._hot.commits import CommitNotifier
from sprawl._native import Replicas, SlotTable
from sprawl.cluster.replication.drivers.snapshots import SnapshotStorage
from sprawl.cluster.subscription_rpc import SubscriptionRpc


class OwnershipManager(Protocol):
    """Moves the ownership of subscriptions along with slot leadership."""

    def connect(self, leaders: SubscriptionRpc) -> Callable[[bytes], Awaitable[bytes]]:
        """Set the RPC client for other slot leaders, and return the handler for their requests."""

    def lead(self, slots: frozenset[int]) -> None:
        """Manage the subscriptions of exactly these slots, releasing those of all others."""

    def write_progress(self) -> None:
        """Append the in-flight deliveries of all subscriptions to the log."""

    def suspend_retention(self) -> None:
        """Suspend retention until the messages that subscriptions need are known again."""

    def tick(self) -> None:
        """Resume retention once the messages that all subscriptions still need are known."""

    async def run(self) -> None:
        """Load the subscriptions of newly led slots until cancelled."""


class ReplicatedLog(Protocol):
    """The local storage, as replication uses it."""

    @property
    def ownership(self) -> OwnershipManager:
        """The owner of this node's subscriptions and consumer groups."""

    @property
    def replicas(self) -> Replicas:
        """The native replication interface of the log."""

    @property
    def commits(self) -> CommitNotifier:
        """Reports steady-state progress, which includes no subscription records."""

    @property
    def is_replica(self) -> bool:
        """Whether the log is replicated now or was before this start."""

    @property
    def is_lost(self) -> bool:
        """Whether the log was discarded as corrupt, and has not been restored yet."""

    @property
    def is_shared(self) -> bool:
        """The stored flag that says that other nodes have all committed entries."""

    async def set_shared(self, *, is_shared: bool) -> None:
        """Persist whether other nodes have all committed entries of this log.

        Startup may discard a corrupt log only if they do.
        """

    @property
    def is_volatile(self) -> bool:
        """Whether the log is never fsynced."""

    @property
    def has_lost_log(self) -> bool:
        """Whether a log that is never fsynced has lost entries that this node acknowledged."""

    @property
    def may_lack_entries(self) -> bool:
        """Whether acknowledged entries may be missing, after a crash or a lost volatile log."""

    async def mark_recovered(self) -> None:
        """Record that any acknowledged entries lost in a crash or restart were fetched again."""

    @property
    def is_corrupt(self) -> bool:
        """Whether corruption has been detected in the log."""

    @property
    def snapshots(self) -> SnapshotStorage:
        """The interface that serves and installs slot snapshots."""

    @property
    def head_lsn(self) -> int:
        """The byte position of the end of the log."""

    @property
    def is_empty(self) -> bool:
        """Whether nothing has ever been appended."""

    async def inherit(self) -> None:
        """Adopt a log that another cluster replicated, when this node bootstraps a new cluster."""

    async def replication_error(self) -> str:
        """Return why this log cannot be replicated, or an empty string if it can."""

    @property
    def identity(self) -> bytes:
        """The storage identity that all replicas must share, sent with replication requests.

        It is the bucket's cluster id and history id, a fixed marker if there is no disk tier, or
        else empty without a cloud tier.
        """

    async def binding_conflict(self, identity: bytes) -> str:
        """Return why this node's storage is incompatible with a peer's log, or "" if it is not.

        ``identity`` is that log's storage identity, which gives its tiers and its bucket.
        """

    async def become_replica(self, changed: Callable[[], None]) -> None:
        """Durably mark the log as replicated, and call ``changed`` whenever it advances."""

    async def read_stream(
        self, slot: int, first: int, end: int, bytes_max: int
    ) -> tuple[bytes, int] | None:
        """Read about ``bytes_max`` of a slot's entries from disk, in sequences [first, end).

        Return the encoded entries and the next sequence, or None if they are no longer stored.
        """

    def on_replicated(self, woken: list[int]) -> None:
        """Wake the readers of the ``woken`` partitions, and recheck requests awaiting a commit."""

    @property
    def is_stuck(self) -> bool:
        """Whether writes to the disk are stalled."""

    @property
    def bucket_failover_nodes(self) -> frozenset[str]:
        """Nodes that should lead instead of this one, because only they can use the bucket."""

    async def evict_memory(self) -> None:
        """Evict everything that is currently in the memory tier."""

    def fail_pending_commits(self) -> None:
        """Fail the requests that may depend on an aborted entry, with an unknown outcome."""

    def become_coordinator(self) -> None:
        """Start the coordinator's cluster-wide tasks."""

    def resign_coordinator(self) -> None:
        """Stop the coordinator's cluster-wide tasks."""


class Routes(Protocol):
    """Where the node sends client requests."""

    def set_table(self, table: SlotTable, /) -> None:
        """Route requests by this slot table."""

    def set_partitioned(self, node_ids: frozenset[str], /) -> None:
        """Set and gossip the live peers to which this node has no connection."""
