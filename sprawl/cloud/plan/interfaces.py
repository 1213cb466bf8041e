"""The interfaces that the cloud tier needs from the engine, the disk tier and the cluster."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

from sprawl._native import Engine
from sprawl.cloud.plan.permits import Epochs
from sprawl.common.features import IMPLIED_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.common.native_types import ReplicaPosition
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.cleanup.deletion import FindLostSpans
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import UnverifiedHeader
from sprawl.rpc.request import PeerRequest

Records = Sequence[tuple[bytes, bytes | None]]
"""Keys and values for ``$sys.manifest``. A value of None is a tombstone."""


class ReplicaPositions(Protocol):
    """Reports this replica's log position in each replicated slot."""

    def __call__(self, slots: Sequence[int] | None = None) -> Sequence[ReplicaPosition]:
        """Return the positions of ``slots``, or of all slots if None."""


class Disk(Protocol):
    """The disk tier methods that the cloud tier uses."""

    @property
    def is_replica(self) -> bool:
        """Whether the log is replicated."""

    async def verify_index(self, window: Window) -> bool:
        """Return whether a sealed log window's index was intact. A corrupt one is rebuilt."""

    def with_pruned_batches(
        self, first_lsn: int, slots: Iterable[int]
    ) -> AbstractAsyncContextManager[Sequence[tuple[int, int]]]:
        """Make all batches of ``slots`` in the log window at ``first_lsn`` readable locally.

        Batches pruned from this replica are fetched from peers and kept while the context is open.
        Its value is the log ranges of dropped slots, which must not be uploaded.
        Raises Unavailable if peers cannot supply them.
        """

    async def has_corruption(self) -> bool:
        """Return whether corruption was found in the log, in this run or an earlier one."""

    def range_from_entry_header(
        self, header: UnverifiedHeader | None, why: str
    ) -> CorruptRange | None:
        """Return the offsets in the header of an unindexed, corrupt entry, if plausible. Blocks."""

    async def wait_until_synced(self, end_lsn: int) -> None:
        """Wait until everything below ``end_lsn`` is on disk."""

    async def put_states(self, states: dict[bytes, bytes], deletes: Sequence[bytes] = ()) -> None:
        """Write and delete state entries, and fsync."""

    async def run_transaction(self, action: Callable[[], None]) -> None:
        """Run ``action`` off the event loop, while nothing else writes state entries."""

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets."""

    async def release_to_cloud(self, window: Window, lost: FindLostSpans | None = None) -> None:
        """Delete the oldest log window from disk after its upload, unless it is already gone.

        ``lost`` returns the offset ranges that no tier will have afterwards.
        """

    async def evict_memory(self) -> None:
        """Evict everything that is currently in the memory tier."""

    async def seal_until_now(self) -> int:
        """Seal everything appended so far, once it is committed. Return the sealed end LSN."""

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Read the log entry that starts at an offset. Empty if it is deleted or corrupt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalLog:
    """This node's log, which the cloud tier uploads from and records its uploads in."""

    engine: Engine
    disk: Disk
    store: LogStore
    windows: Windows
    catalogue: Catalogue
    positions: ReplicaPositions
    now_ns: Callable[[], int]
    """Node time, which the log's append times are in."""


class Peers(Protocol):
    """The cluster view and RPCs to other nodes. A failed RPC raises SprawlError."""

    @property
    def node_id(self) -> str:
        """This node's id."""

    @property
    def cluster_id(self) -> str:
        """The cluster id committed by the metadata Raft group."""

    def is_remote(self, slot: int) -> bool:
        """Return True unless this node leads the slot."""

    def coordinator(self) -> tuple[str | None, int]:
        """Return the node id and epoch of the coordinator, the leader of slot 0."""

    def uploads(self, node_id: str) -> Epochs:
        """Return the slots that a node is responsible for uploading, with their leader epochs."""

    def uploaders(self) -> Sequence[str]:
        """Return the ids of the other nodes that upload slots."""

    async def call[Result](self, node_id: str, request: PeerRequest[Result]) -> Result:
        """Send a request to a peer, and return its result."""

    async def call_coordinator[Result](self, request: PeerRequest[Result]) -> Result:
        """Send a request to the coordinator, which must be another node."""

    async def bucket_statuses(self, identity: str) -> Mapping[str, tuple[str, str, str, str, bool]]:
        """Return the ``BucketStatus`` fields of each peer with a disk tier, by node id.

        Peers that find ``identity`` (cluster id + history id) in their bucket first
        commit to that bucket.
        """

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Fetch a locally unreadable log entry from a peer. Empty if no peer can read it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """The cloud tier's view of this node's cluster. The defaults suit a standalone node."""

    peers: Callable[[], Peers | None] = lambda: None
    """Returns None on a standalone node. Raises Unavailable while membership is unknown."""
    may_acquire: Callable[[], bool] = lambda: True
    """Returns False while the node may still discard its log to join a cluster."""
    has_metadata: Callable[[], bool] = lambda: True
    """Returns whether this node knows the current topics of all slots."""
    prepare_log: Callable[[], Awaitable[None]] | None = None
    """Must succeed before the first upload, if the tier was enabled on an existing cluster."""
    feature_level: Callable[[], int] = lambda: SUPPORTED_FEATURE_LEVEL
    """Returns the feature level of this node's data directory."""
    created_level: Callable[[], int] = lambda: IMPLIED_LEVEL
    """Returns the feature level at which the cluster was created, for the metadata object."""
    has_quorum: Callable[[], bool] = lambda: False
    """Returns whether the cluster has a quorum, which ``flush_metadata`` needs."""
    broker_ids: Callable[[], dict[str, int]] = dict
    """Returns the Kafka broker id of each member, for the metadata object."""
