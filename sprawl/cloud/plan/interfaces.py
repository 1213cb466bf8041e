"""The interfaces that the cloud tier needs from the engine and the cluster."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from sprawl._native import Engine
from sprawl.cloud.plan.permits import Epochs
from sprawl.common.features import IMPLIED_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.common.native_types import ReplicaPosition
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.index.windows import Windows
from sprawl.log.store.log_store import LogStore
from sprawl.rpc.request import PeerRequest

if TYPE_CHECKING:
    from sprawl.log.tiering_source import TieringSource

Records = Sequence[tuple[bytes, bytes | None]]
"""Keys and values for ``$sys.manifest``. A value of None is a tombstone."""


class ReplicaPositions(Protocol):
    """Reports this replica's log position in each replicated slot."""

    def __call__(self, slots: Sequence[int] | None = None) -> Sequence[ReplicaPosition]:
        """Return the positions of ``slots``, or of all slots if None."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalLog:
    """This node's log, which the cloud tier uploads from and records its uploads in."""

    engine: Engine
    disk: TieringSource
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
