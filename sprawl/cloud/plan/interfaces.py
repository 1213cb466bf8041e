"""The interfaces that the cloud tier needs from the engine, the disk tier and the cluster."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from sprawl.cloud.plan.permits import Epochs, Sequences
from sprawl.log.cleanup.maintenance import Lost
from sprawl.log.index.retention_queries import ColdSpan, Expiring
from sprawl.log.index.windows import Window

ReplicaPosition = tuple[int, int, int, int, int, int]
"""Slot, current epoch, last entry's epoch, and the appended, synced and committed end sequences."""

Records = Sequence[tuple[bytes, bytes | None]]
"""Keys and values for ``$sys.manifest``. A value of None is a tombstone."""


class ReplicaPositions(Protocol):
    """Reports this replica's log position in each replicated slot."""

    def __call__(self, slots: Sequence[int] | None = None) -> Sequence[ReplicaPosition]:
        """Return the positions of ``slots``, or of all slots if None."""


class Engine(Expiring, Protocol):
    """The engine methods that the cloud tier uses. They are thread-safe."""

    def tail_lsn(self) -> int:
        """Return the oldest LSN that is still in memory."""

    def shared_lsn(self) -> int:
        """Return the LSN below which all replicas have the entries of this node's slots."""

    def head_lsn(self) -> int:
        """Return the end of the log."""

    def led_slots(self) -> list[int]:
        """Return the slots that this node serves as leader, in ascending order."""

    def record_manifests(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Append records to a slot of ``$sys.manifest``, and return the LSN after them."""

    def topics_for_segment(
        self, ids: Sequence[int]
    ) -> list[tuple[int, str | None, list[tuple[int, int]]]]:
        """Return the id, name and TTL history of each topic."""

    def topic_states(self, ids: Sequence[int]) -> list[tuple[bytes, bytes]]:
        """Return the current state record of each topic."""

    def export_topics(
        self, after: tuple[int, int] | None, limit: int
    ) -> list[tuple[tuple[int, int], bytes, list[tuple[int, int]]]]:
        """List up to ``limit`` topics that follow the cursor ``after``, or the first if None.

        Each item is its cursor, the topic record, and each partition's (start, end) offsets.
        """

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Return whether records before offset ``end`` are still retained, ignoring TTLs."""

    def is_sparse(self, topic_id: int) -> bool:
        """Return whether compaction may have removed records from a topic."""

    def recount_cold(
        self,
        partition: tuple[int, int],
        offsets: tuple[int, int],
        totals: Sequence[tuple[int, int, int]],
    ) -> bool:
        """Lower a partition's cloud totals to the (expiry time, records, bytes) in ``totals``.

        Return False, without a change, if its cloud-only range is no longer ``offsets``.
        """

    def compacted_partitions(self, now_ns: int) -> Sequence[object]:
        """List the partitions of the topics for which ``is_sparse`` holds."""

    def is_cold(self, topic_id: int, partition: int) -> bool:
        """Return whether a partition's oldest records exist only in the bucket."""

    def last_expiry(self, data: bytes) -> int | None:
        """Return when the last record of a log entry expires, or None if it never does."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """Return the expiry time ``until_ns``, extended by the downtime since ``since_ns``."""

    def skip_cold_ranges(self, spans: Sequence[ColdSpan]) -> None:
        """Advance log start offsets past ranges that exist only in the bucket."""


class Disk(Protocol):
    """The disk tier methods that the cloud tier uses."""

    @property
    def is_replica(self) -> bool:
        """Whether the log is replicated."""

    async def verify_index(self, window: Window) -> bool:
        """Return whether a sealed log window's index was intact. A corrupt one is rebuilt."""

    def unpruned(
        self, first_lsn: int, slots: Iterable[int]
    ) -> AbstractAsyncContextManager[Sequence[tuple[int, int]]]:
        """Make all batches of ``slots`` in the log window at ``first_lsn`` readable locally.

        Batches pruned from this replica are fetched from peers and kept while the context is open.
        Its value is the log ranges of dropped slots, which must not be uploaded.
        Raises Unavailable if peers cannot supply them.
        """

    async def has_corruption(self) -> bool:
        """Return whether corruption was found in the log, in this run or an earlier one."""

    async def durable(self, end_lsn: int) -> None:
        """Wait until everything below ``end_lsn`` is on disk."""

    async def put_states(self, states: dict[bytes, bytes], deletes: Sequence[bytes] = ()) -> None:
        """Write and delete state entries, and fsync."""

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets."""

    async def release_to_cloud(self, window: Window, lost: Lost | None = None) -> None:
        """Delete the oldest log window from disk after its upload, unless it is already gone.

        ``lost`` returns the offset ranges that no tier will have afterwards.
        """

    async def evict_memory(self) -> None:
        """Evict everything that is currently in the memory tier."""

    async def seal_until_now(self) -> int:
        """Seal everything appended so far, once it is committed. Return the sealed end LSN."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Read the log entry that starts at an offset. Empty if it is deleted or corrupt."""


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

    async def grant_permit(self, epochs: Epochs, lasts: Sequences) -> tuple[int, Sequences]:
        """Request an upload permit from the coordinator (``Recorder.grant_permit``).

        ``epochs`` has each slot's leader epoch, and ``lasts`` the last sequence to upload. Return
        the permit number and the last sequence already uploaded for each slot that has one.
        """

    async def announce(self, number: int, keys: Sequence[str]) -> bool:
        """Tell the coordinator which objects will be uploaded under upload permit ``number``.

        Return False if the permit was revoked.
        """

    async def commit(self, number: int) -> bool:
        """Ask the coordinator to commit the objects uploaded under upload permit ``number``.

        Return False if the permit is no longer active.
        """

    async def request_upload(self, node_id: str, lasts: Sequences) -> str:
        """Ask a peer to upload the slots it leads now, each up to its sequence in ``lasts``.

        Return why uploads are failing on that peer, or "".
        """

    async def sync_ownership(self, body: bytes) -> bytes:
        """Call ``Fencing.handle_sync`` on the coordinator."""

    async def bucket_statuses(self, claim: str) -> Mapping[str, tuple[str, str, str, str, bool]]:
        """Return the ``BucketStatus`` fields of each peer with a disk tier, by node id.

        Peers that find the identity ``claim`` (cluster id + history id) in their bucket first
        commit to that bucket.
        """

    async def call_leader(self, node_id: str, body: bytes) -> bytes:
        """As the coordinator, call ``SlotService.handle`` on a peer."""

    async def revise(self, body: bytes) -> None:
        """Call ``Revisions.handle`` on the coordinator."""

    async def flush(self, node_id: str) -> None:
        """Ask a peer to upload everything that it has now."""

    async def watermarks(self, node_id: str) -> Sequences:
        """Return the upload watermarks that a peer has applied, which may be behind."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Fetch a locally unreadable log entry from a peer. Empty if no peer can read it."""
