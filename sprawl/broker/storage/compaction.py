"""Drive a full compaction through all members and the bucket.

Cleaning rewrites a window only if that frees enough space, whereas a full compaction erases every
removed message. Each reachable member completes a phase before the next one starts:

1. Each node cleans up its state, applies retention and commits the new log start offsets.
2. Each node erases its disk.
3. The coordinator rewrites the segments that have removed rows, and the objects that have
   subscription records.
4. In a cluster with a bucket, each node receives and applies the new manifests.

Every step is idempotent and leaves a valid log, so no progress is stored. A member that restarts
begins the phases again. One that fails or stays unreachable leaves the compaction incomplete.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Final, Literal

import msgspec

from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.peers import Peers
from sprawl.broker.storage.compaction_worker import (
    CompactionWorker,
    Phase,
    PhaseRequest,
)
from sprawl.broker.storage.state_cleanup import StateCleanup
from sprawl.broker.tiers import Tiers
from sprawl.cluster.view import MemberView
from sprawl.delivery.push.endpoint import Spawn
from sprawl.errors import NotAvailable, NotFound, SprawlError, Unavailable

_COMPACTIONS_MAX: Final = 8
_POLL_S: Final = 0.2
# A member that has not responded for this long no longer delays the others.
_UNREACHABLE_AFTER_S: Final = 5.0

State = Literal["running", "completed", "incomplete"]


class NodeCompaction(msgspec.Struct):
    """A storage node's part of a full compaction. ``detail`` says why it waits or is incomplete."""

    node_id: str
    address: str
    http_port: int
    state: Literal["running", "completed", "incomplete", "unreachable"]
    remaining_bytes: int
    detail: str
    warnings: list[str]


class BucketCompaction(msgspec.Struct):
    """The bucket's part of a full compaction, which starts after those of the nodes."""

    state: State
    rewritten_segments: int = 0
    remaining_segments: int = 0
    reclaimed_bytes: int = 0
    detail: str = ""
    warnings: list[str] = []


class Compaction(msgspec.Struct):
    """The progress of a full compaction. Removed messages may remain unless it is ``completed``."""

    id: str
    state: State
    nodes: list[NodeCompaction]
    bucket: BucketCompaction | None


class FindCompaction(Operation[Compaction | None], tag=2, frozen=True):
    """Return the progress of a compaction, if the receiving node drives it."""

    wire = PhaseRequest.wire
    compaction_id: str


class Compactions:
    """The latest full compactions that were started on this node. They are not persisted."""

    def __init__(
        self,
        view: NodeView,
        tiers: Tiers,
        peers: Peers | None,
        router: OperationRouter,
        spawn: Spawn,
        *,
        new_cleanup: Callable[[], StateCleanup],
    ) -> None:
        self.worker: Final = CompactionWorker(tiers.new_compaction, new_cleanup, peers)
        self._view: Final = view
        self._tiers: Final = tiers
        self._peers: Final = peers
        self._router: Final = router
        self._spawn: Final = spawn
        self._started: Final[dict[str, tuple[Compaction, asyncio.Task[None]]]] = {}
        self._failing_since_s: Final[dict[str, float]] = {}

    def start(self) -> Compaction:
        """Start a full compaction. Raises NotAvailable or Unavailable."""
        cluster = self._view.cluster
        if self._tiers.new_compaction is None:
            raise NotAvailable("storage compaction needs the disk tier, which is off")
        if cluster.table is None and cluster.leader_id is None:
            raise Unavailable("this node has not joined its cluster yet", retry_after_s=1)
        if len(self._started) >= _COMPACTIONS_MAX:
            evicted = min(self._started, key=lambda key: self._started[key][0].state == "running")
            self._started.pop(evicted)[1].cancel()
        compaction = Compaction(secrets.token_hex(8), "running", [], None)
        task = self._spawn("broker.compaction", self._run(compaction))
        self._started[compaction.id] = compaction, task
        return compaction

    async def get(self, compaction_id: str) -> Compaction:
        """Return the progress of a compaction that any member drives. Raises NotFound."""
        others = set(self._view.cluster.node_ids) - {self._view.node_id}
        for node_id in (self._view.node_id, *others):
            with suppress(SprawlError):
                if found := await self._router.run_on(node_id, FindCompaction(compaction_id)):
                    return found
        raise NotFound(
            f"compaction {compaction_id[:64]!r} was not found; the node that started it may have "
            "stopped, so start another one"
        )

    def find_local(self, compaction_id: str) -> Compaction | None:
        """Return the progress of a compaction that this node drives."""
        started = self._started.get(compaction_id)
        return None if started is None else started[0]

    def stop(self) -> None:
        """Cancel all compactions on this node."""
        self.worker.stop()
        for _, task in self._started.values():
            task.cancel()

    async def _run(self, compaction: Compaction) -> None:
        for phase in Phase:
            while not await self._poll_members(compaction, phase):  # noqa: ASYNC110 # polls peers
                await asyncio.sleep(_POLL_S)
        while not await self._poll_bucket(compaction):  # noqa: ASYNC110 # polls the coordinator
            await asyncio.sleep(_POLL_S)
        if compaction.bucket is not None and self._peers is not None:
            await self._seal_members(compaction)
        if compaction.bucket is not None and self._tiers.bucket_warnings is not None:
            compaction.bucket.warnings = await self._tiers.bucket_warnings()
        is_complete = all(node.state == "completed" for node in compaction.nodes) and (
            compaction.bucket is None or compaction.bucket.state == "completed"
        )
        compaction.state = "completed" if is_complete else "incomplete"

    async def _seal_members(self, compaction: Compaction) -> None:
        """Make the followers apply the new manifests, so that a failover exposes no erased record.

        They do so when they seal a window. The first phase seals and then waits for replication, so
        it runs twice. This is needed even if only an earlier pass has rewritten segments.
        """
        for step in ("replicate", "seal"):
            await self._repeat_first_phase(compaction, f"{compaction.id}-{step}")

    async def _repeat_first_phase(self, compaction: Compaction, run_id: str) -> None:
        """Run the first phase again on the reachable members, and report new failures."""
        nodes = {node.node_id: node for node in compaction.nodes}
        unreachable = {node_id for node_id, node in nodes.items() if node.state == "unreachable"}
        # These members keep their first error.
        failed = {node_id for node_id, node in nodes.items() if node.state == "incomplete"}
        while True:
            awaits_followers = self._awaits_followers(compaction)
            request = PhaseRequest(run_id, Phase.RETENTION, awaits_followers, is_repeat=True)
            results = await self._poll_all(request, unreachable)
            changed = {
                node.node_id: node
                for node, is_done in results
                if not is_done or (node.state != "running" and node.node_id not in failed)
            }
            compaction.nodes = list((nodes | changed).values())
            if all(is_done for _, is_done in results):
                return
            await asyncio.sleep(_POLL_S)

    async def _poll_members(self, compaction: Compaction, phase: Phase) -> bool:
        """Return True once every reachable member has completed ``phase``."""
        request = PhaseRequest(compaction.id, phase, self._awaits_followers(compaction))
        results = await self._poll_all(request)
        compaction.nodes = [node for node, _ in results]
        return all(is_done for _, is_done in results)

    def _awaits_followers(self, compaction: Compaction) -> bool:
        """Return False once the compaction cannot complete, so that a lost node delays no other."""
        states = {node.state for node in compaction.nodes}
        return self._peers is not None and states.isdisjoint({"unreachable", "incomplete"})

    async def _poll_all(
        self, request: PhaseRequest, skipped: Container[str] = ()
    ) -> list[tuple[NodeCompaction, bool]]:
        members = (member for member in self._view.cluster.members if member.node_id not in skipped)
        polls = (self._poll_member(member, request) for member in members)
        return list(filter(None, await asyncio.gather(*polls)))

    async def _poll_member(
        self, member: MemberView, request: PhaseRequest
    ) -> tuple[NodeCompaction, bool] | None:
        """Return a member's progress and whether to continue without it. None means no disk tier."""
        node_id = member.node_id
        node = NodeCompaction(node_id, member.host, member.http_port, "running", 0, "", [])
        try:
            progress = await self._router.run_on(node_id, request)
        except SprawlError as error:
            node.detail = error.detail
            since_s = self._failing_since_s.setdefault(node_id, time.monotonic())
            if time.monotonic() - since_s >= _UNREACHABLE_AFTER_S:
                node.state = "unreachable"
            return node, node.state == "unreachable"
        self._failing_since_s.pop(node_id, None)
        if progress is None:
            return None
        node.remaining_bytes, node.warnings = progress.remaining_bytes, progress.warnings
        node.detail = progress.detail or "; ".join(progress.errors)
        if progress.is_done and progress.errors:
            node.state = "incomplete"
        elif progress.is_done and request.phase == Phase.ERASURE:
            node.state = "completed"
        return node, progress.is_done

    async def _poll_bucket(self, compaction: Compaction) -> bool:
        """Return True once the bucket's segments are rewritten, or if there is no bucket."""
        if (request_pass := self._tiers.compact_bucket) is None:
            return True
        try:
            progress = await request_pass(compaction.id)
        except SprawlError as error:
            compaction.bucket = BucketCompaction("running", detail=error.detail)
            return False
        result: State = "incomplete" if progress.error else "completed"
        compaction.bucket = BucketCompaction(
            result if progress.is_done else "running",
            progress.rewritten_segments,
            progress.remaining_segments,
            progress.reclaimed_bytes,
            progress.error,
        )
        return progress.is_done
