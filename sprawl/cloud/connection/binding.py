"""Bind all replicas to one bucket when the cloud tier is enabled on an existing cluster.

This module performs the steps that ``binding_plan.py`` chooses. A binding is durable before it is
reported, and never changes. The only object written is a history marker under an empty prefix, and
only the node that wrote it may request the first bindings.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from sprawl.cloud.connection.binding_plan import (
    Activate,
    Bind,
    BucketStatus,
    Step,
    Wait,
    WriteMarker,
    is_rollout_incomplete,
    markers_differ,
    next_step,
)
from sprawl.cloud.fencing.history import (
    IDENTITY,
    missing_history_error,
    put_history,
    read_history,
    split_identity,
)
from sprawl.cloud.plan.interfaces import Peers
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import HISTORY_KEY, cluster_prefix
from sprawl.errors import ObjectNotFound, SprawlError, Unavailable
from sprawl.log.catalogue.bucket_identity import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    new_history,
)
from sprawl.log.catalogue.segments import Catalogue

if TYPE_CHECKING:
    from sprawl.log.tiering_source import TieringSource

MARKER_GRACE_ROUNDS: Final = 15
"""The rounds for which a marker that this node did not write is assumed to be a peer's."""


class BucketBinding:
    """This node's durable commitment to one bucket, and its part in agreeing on that bucket.

    ``peers`` raises Unavailable while the node has no cluster. ``check_uploads`` returns why
    this node cannot upload, or "".
    """

    def __init__(
        self,
        remote: RemoteStore,
        catalogue: Catalogue,
        disk: TieringSource,
        peers: Callable[[], Peers | None],
        node_level: Callable[[], int],
        check_uploads: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        self._check_uploads: Final = check_uploads
        self._node_level: Final = node_level
        self._object_store: Final = remote
        self._catalogue: Final = catalogue
        self._disk: Final = disk
        self._peers: Final = peers
        self._bucket_description: Final = f"bucket {remote.place.bucket} at {remote.place.url}"
        self._lock: Final = asyncio.Lock()
        self.identity = catalogue.bucket_binding()
        """The bound identity. Empty if unbound, or if the cloud tier predates replication."""
        self.is_waiting = disk.is_replica and not catalogue.cluster_id()
        """Whether the log is replicated and has not started to use a bucket."""
        self.pending_reason = ""
        """The last reason to wait that is a normal part of the rollout, rather than a fault."""
        self._marker_wait_rounds = 0
        self._is_rollout_incomplete = False

    @property
    def awaits_rollout(self) -> bool:
        """Whether the last round found that uploads wait for a peer to start with the cloud tier."""
        return self.is_waiting and self._is_rollout_incomplete

    async def require_consensus(self) -> None:
        """Run one round of the protocol by which all replicas agree on one bucket.

        On return, this node has committed to that bucket and may call ``activate``. Raises
        Unavailable with the reason to wait. Store errors propagate.
        """
        step = await self._next_step()
        if isinstance(step, WriteMarker):
            await self._write_marker()
            step = await self._next_step()
        if isinstance(step, Bind) and step.is_first and not await self._wrote_marker(step.identity):
            step = self._wait_for_marker_writer(step.identity)
        else:
            self._marker_wait_rounds = 0
        if isinstance(step, Bind):
            step = await self._next_step(step.identity)
        if not isinstance(step, Activate):
            wait = step if isinstance(step, Wait) else Wait("waiting for the other nodes")
            self.pending_reason = "" if wait.is_fault else wait.reason
            raise Unavailable(wait.reason, retry_after_s=1)
        # If a peer is already active, a snapshot transfer may have erased the local binding.
        await self.bind(step.identity)

    async def bind(self, identity: str) -> None:
        """Durably commit this replica to a bucket, unless it already has one.

        ``identity`` was found in that bucket: cluster id followed by history id, in hex.
        """
        async with self._lock:
            if self.is_waiting and not self.identity:
                await self._disk.put_states({BINDING_STATE: bytes.fromhex(identity)})
                self.identity = identity

    async def activate(self) -> None:
        """Start using the agreed bucket: store its cluster id and history id as the log's own."""
        cluster_id, history = map(bytes.fromhex, split_identity(self.identity))
        states = {CLUSTER_STATE: cluster_id, HISTORY_STATE: history}
        # A restored log that first started without a cloud tier has no takeover to complete.
        await self._disk.put_states(states, [TAKEOVER_STATE])
        self.is_waiting = False

    async def status(self, cluster_id: str, identity: str = "") -> BucketStatus:
        """Report which identity this node finds in its bucket, and which it has committed to.

        A node without a commitment looks under the prefix of ``cluster_id``, and commits to the
        bucket if it finds ``identity`` there. Store errors are returned in ``reason``.
        """
        try:
            bound, is_active = await asyncio.to_thread(self._bound_identity)
            cluster_id = split_identity(bound)[0] or cluster_id
            found = await self._read_identity(cluster_id)
            if found and found == identity and not bound:
                await self.bind(identity)
                bound = self.identity
            reason = await self._check_uploads() if is_active and self._check_uploads else ""
        except SprawlError as error:
            return BucketStatus(f"its object store cannot be used: {error.detail}")
        if not found and self._catalogue.segments_count:
            return BucketStatus(
                missing_history_error(self._object_store.place, cluster_prefix(cluster_id)).detail
            )
        if not self._disk.is_replica and found == identity:
            # Nothing is stored: the request to become a replica will repeat the identity.
            bound = identity
        return BucketStatus(reason, self._bucket_description, found, bound, is_active)

    def _bound_identity(self) -> tuple[str, bool]:
        """Return the replica's committed bucket identity (or "") and whether it is in use.

        Blocks on disk reads.
        """
        if not self._disk.is_replica:
            return "", False
        if cluster_id := self._catalogue.cluster_id():
            return cluster_id + self._catalogue.history(), True
        return self.identity, False

    async def _next_step(self, identity: str = "") -> Step:
        """Poll all members' bucket status and choose the next step towards agreement.

        Members that find ``identity`` in their bucket commit to it first.
        """
        peers = self._require_peers()
        own, statuses = await self._poll_statuses(peers, identity)
        if markers_differ(own, statuses):
            # The marker may have been written between two nodes' reads. All later reads find it.
            own, statuses = await self._poll_statuses(peers, identity)
        self._is_rollout_incomplete = is_rollout_incomplete(own, statuses)
        return next_step(own, statuses, is_coordinator=not peers.is_remote(0))

    async def _poll_statuses(
        self, peers: Peers, identity: str
    ) -> tuple[BucketStatus, dict[str, BucketStatus]]:
        own, responses = await asyncio.gather(
            self.status(peers.cluster_id, identity), peers.bucket_statuses(identity)
        )
        return own, {node_id: BucketStatus(*one) for node_id, one in responses.items()}

    def _require_peers(self) -> Peers:
        peers = self._peers()
        if peers is None:
            raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
        return peers

    async def _read_identity(self, cluster_id: str) -> str:
        """Read the bucket identity (cluster id + history id) under a cluster's prefix.

        Return "" if there is no history marker. Raises Unavailable if it is malformed.
        """
        prefix = cluster_prefix(cluster_id)
        try:
            history = await read_history(self._object_store, prefix)
        except ObjectNotFound:
            return ""
        if not IDENTITY.fullmatch(cluster_id + history):
            detail = f"{prefix}{HISTORY_KEY} in {self._bucket_description} cannot be read: use another bucket"
            raise Unavailable(detail, retry_after_s=1)
        return cluster_id + history

    async def _write_marker(self) -> None:
        """Tie the bucket to this log by storing a new random history id in both, log first.

        Raises Unavailable if the prefix is not empty, to protect its objects from cleanup.
        """
        cluster_id = self._require_peers().cluster_id
        prefix = cluster_prefix(cluster_id)
        await self._object_store.prepare()
        if await self._object_store.page(prefix, limit=1):
            raise Unavailable(
                f"{self._bucket_description} holds objects of another log under {prefix}: use another bucket",
                retry_after_s=1,
            )
        # Always use a new id, because the old one may have been written to another bucket.
        history = new_history()
        await self._disk.put_states({HISTORY_STATE: history})
        await put_history(self._object_store, cluster_id, history.hex(), level=self._node_level())

    async def _wrote_marker(self, identity: str) -> bool:
        """Return whether this node wrote ``identity``.

        Only the history id proves that, because unrelated clusters can have the same cluster id.
        """
        return split_identity(identity)[1] == await asyncio.to_thread(self._catalogue.history)

    def _wait_for_marker_writer(self, identity: str) -> Wait:
        """Count a round in which no node is bound to the marker, and report a fault if it lasts."""
        self._marker_wait_rounds += 1
        if self._marker_wait_rounds <= MARKER_GRACE_ROUNDS:
            return Wait(f"waiting for the other nodes to confirm {self._bucket_description}")
        return Wait(
            f"waiting for the node that wrote {cluster_prefix(split_identity(identity)[0])}{HISTORY_KEY} "
            f"to {self._bucket_description}; if that node is not in this cluster, use another "
            "bucket, or delete the object if no other cluster uses it",
            is_fault=True,
        )
