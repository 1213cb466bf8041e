"""Connects the ``Replicator`` state machine to peer links, Raft, the disk and timers.

Replication costs nothing until a second node can store the log. A node records on disk that it is a
replica before acting as one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from typing import Any, Final, Protocol

from sprawl._native import Replicas, SlotTable
from sprawl.clock import SECOND_NS
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import (
    FEATURE_EXTRA_HEADERS,
    FEATURE_QUORUM,
    FEATURE_REPAIR,
    Command,
    SetFeatureLevel,
)
from sprawl.cluster.control.state_machine import Outcome
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.replication.admission import Admission
from sprawl.cluster.replication.effects import ReadRange
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.messages import has_unknown_type
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.snapshot_driver import SnapshotDriver, SnapshotStorage
from sprawl.cluster.replication.snapshot_state import Progress, Step
from sprawl.cluster.subscription_rpc import SubscriptionRpc
from sprawl.errors import (
    InvalidRequest,
    LinkBroken,
    LogDamaged,
    NotAvailable,
    SprawlError,
    Unavailable,
)
from sprawl.limits import (
    REPLICA_MESSAGE_BYTES,
    REPLICA_TICK_S,
)
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")
# Requests on the ack channel, each followed by the sender's bucket binding. The response is empty
# on success, or else the reason for the rejection.
_CAN_REPLICATE: Final = b"\1\6\0\0"
_REPLICATE: Final = b"\1\7\0\0"
_REQUEST_TIMEOUT_S: Final = 2.0
_INVITE_S: Final = 1.0
# Catch-up throttling: pause for this multiple of a disk read's duration, up to the maximum. A large
# message from memory is followed by the maximum pause.
_PAUSE_FACTOR: Final = 4
_PAUSE_S_MAX: Final = 0.01
# The longest that a commit position waits for another message to the same follower.
_COMMIT_DELAY_S: Final = 0.01


class OwnershipManager(Protocol):
    """Moves the ownership of subscriptions along with slot leadership."""

    def connect(self, leaders: SubscriptionRpc) -> Callable[[bytes], Awaitable[bytes]]:
        """Set the RPC client for other slot leaders, and return the handler for their requests."""

    @property
    def holds_retention(self) -> bool:
        """Whether any local subscription keeps retention from deleting messages that it needs."""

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
    def is_replica(self) -> bool:
        """Whether the log is replicated now or was before this start."""

    @property
    def is_lost(self) -> bool:
        """Whether the log was discarded as corrupt, and has not been restored yet."""

    @property
    def is_shared(self) -> bool:
        """The stored flag that says that other nodes have all committed entries."""

    async def note_shared(self, *, is_shared: bool) -> None:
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

    async def record_refetched(self) -> None:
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

    async def refusal(self) -> str:
        """Return why this log cannot be replicated, or an empty string if it can."""

    @property
    def claim(self) -> bytes:
        """The storage identity that all replicas must share, sent with replication requests.

        It is the bucket's cluster id and history id, a fixed marker if there is no disk tier, or
        else empty without a cloud tier.
        """

    async def binding_conflict(self, claim: bytes) -> str:
        """Return why this node's storage is incompatible with a peer's log, or "" if it is not.

        ``claim`` is that log's storage identity, which gives its tiers and its bucket.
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
        """Fail all requests that wait for a commit, reporting their outcome as unknown."""

    def take_over(self) -> None:
        """Start the coordinator's cluster-wide tasks."""

    def give_up(self) -> None:
        """Stop the coordinator's cluster-wide tasks."""


class Replication:
    """Drives this node's ``Replicator`` and implements its ``Effects``. Create it on the loop."""

    def __init__(
        self,
        node_id: str,
        log: ReplicatedLog,
        links: Links,
        *,
        now_ns: Callable[[], int],
        route: Callable[[SlotTable], None],
        agree: Callable[[Command], Coroutine[Any, Any, Outcome]],
        spawn: Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"],
        transfer_raft_leadership: Callable[[str], None],
        report_unreachable: Callable[[frozenset[str]], None],
        spreads_leaders: bool = True,
    ) -> None:
        self._held: Final = log
        self._links: Final = links
        self._now_ns: Final = now_ns
        self._agree: Final = agree
        self._spawn: Final = spawn
        self.route: Final = route
        self.transfer_raft_leadership: Final = transfer_raft_leadership
        self.report_unreachable: Final = report_unreachable
        self._replicator: Final = Replicator(
            node_id,
            log.replicas,
            self,
            now_ns=now_ns,
            is_rejoining=log.is_replica,
        )
        self._replicator.preferred.is_enabled = spreads_leaders
        self._admission: Final = Admission(
            self._replicator,
            invite=lambda node_id: self._request(node_id, _REPLICATE),
            refusal=log.refusal,
            become_replica=lambda: log.become_replica(self._changed),
            warn=self._warn_once,
        )
        self._loop: Final = asyncio.get_running_loop()
        self._is_flushing = False
        # The peers that have been sent a message since the last flush.
        self._unflushed: set[str] = set()
        self._is_commit_timer_set = False
        self._leaders: Final = SubscriptionRpc(node_id, links, spawn)
        self._ownership_task: asyncio.Task[None] | None = None
        self._snapshots: Final = SnapshotDriver(self._replicator, log.snapshots, links)
        self.log_repair: Final = self._snapshots.log_repair
        self.log_repair.on_loss_accepted = self._expect_offset_reuse
        self._head_lsn = 0
        # Log growth during the last tick.
        self._grown_bytes = 0
        # Spare nodes whose catch-up is paused after a large message.
        self._paused: set[str] = set()
        self._inviting: asyncio.Task[None] | None = None
        self._invited_s = 0.0
        self._state = ClusterState(node_id)
        # Readiness does not wait for these nodes: they cannot store this log, or need a snapshot.
        self.deferred_node_ids: Final[set[str]] = set()
        self._redundancy_task: asyncio.Task[None] | None = None
        # The last reason logged for each subject.
        self._warned: dict[str, str] = {}
        self._leaders.serve(log.ownership.connect(self._leaders))
        links.on_message(Channel.REPLICATION, self._receive)
        links.on_message(Channel.ACKS, self._receive)
        links.on_request(Channel.ACKS, self._handle_request)
        links.on_request(Channel.REPLICATION, self._snapshots.serve)

    async def run(self) -> None:
        """Tick the replicator and run periodic maintenance until cancelled."""
        if self._held.is_replica:
            await self._held.become_replica(self._changed)
        while True:
            await asyncio.sleep(REPLICA_TICK_S if self._replicator.context.is_active else _INVITE_S)
            if self._replicator.context.is_active:
                before, self._head_lsn = self._head_lsn, self._held.head_lsn
                self._grown_bytes = self._head_lsn - before
                self._replicator.prefer_leaders(self._held.bucket_failover_nodes)
                self._replicator.tick()
                self._held.ownership.tick()
                self._changed()
            else:
                self._replicator.leadership.check_connectivity()
            if self._loop.time() - self._invited_s >= _INVITE_S:
                self._invited_s = self._loop.time()
                self._update_redundancy()
                # Maintenance requests can take seconds, and must not delay ticks.
                if self._inviting is None or self._inviting.done():
                    self._inviting = self._spawn("replication.invite", self._maintain())

    async def _maintain(self) -> None:
        """Repair the local log if necessary, and recruit storage nodes."""
        if self._held.may_lack_entries and self._replicator.has_recovered:
            has_lost_log = self._held.has_lost_log
            await self._held.record_refetched()
            if has_lost_log:
                _log.info("Recovered the lost in-memory log, as far as other replicas had it")
        await self._snapshots.repair()
        self.deferred_node_ids.update(await self._admission.step(self._state))
        self._begin_quorum()
        await self._check_coordinator_replicates()

    async def _check_coordinator_replicates(self) -> None:
        """Stop delaying readiness if the coordinator will never make this node a replica.

        A diskless node that accepted messages while it was alone runs without replication.
        """
        node_id, table = self._state.node_id, self._state.table
        if self._held.is_replica or node_id in self.deferred_node_ids or table is None:
            return
        coordinator = table.leader_id(0)
        if coordinator is None or coordinator == node_id or len(self._state.storage_nodes) > 1:
            return
        try:
            await self._links.call(coordinator, Channel.ACKS, _CAN_REPLICATE, _REQUEST_TIMEOUT_S)
        except SprawlError as error:
            if error.code == NotAvailable.default_code:
                self.deferred_node_ids.add(node_id)

    def learn(
        self,
        state: ClusterState,
        dead: Collection[str],
        link_reports: Mapping[str, frozenset[str] | None] | None = None,
        stalled: Collection[str] = (),
    ) -> None:
        """Apply new cluster metadata and node health.

        ``link_reports`` lists the peers that each live node cannot reach, and ``stalled`` the nodes
        that cannot write.
        """
        if state.force_removed != self._state.force_removed and state.force_removed:
            self._expect_offset_reuse()
        before, self._state = self._state.table, state
        self._held.replicas.takes_quorum = state.feature_level >= FEATURE_QUORUM
        self._held.replicas.has_members_below_level_9 = any(
            member.feature_level < FEATURE_EXTRA_HEADERS for member in state.members.values()
        )
        self.log_repair.rpc.older = {
            name for name, member in state.members.items() if member.feature_level < FEATURE_REPAIR
        }
        if state.table is not None:
            is_new = before is None or state.table.table_epoch != before.table_epoch
            if is_new and self._leaders.learn(state.table):
                self._suspend_retention()
            self._replicator.update(
                state.table,
                state.leader_id,
                dead,
                self._draining(),
                state.voters,
                link_reports,
                stalled,
                state.placement,
            )
            if not self._replicator.context.assignments.stored:
                self._suspend_retention()
            self._update_redundancy()
            self._changed()

    def _expect_offset_reuse(self) -> None:
        """Record a downtime interval, after which readers check their cursors."""
        now_ns = self._now_ns()
        self._held.replicas.snapshots.install_downtime([(now_ns - SECOND_NS, now_ns)])

    def _suspend_retention(self) -> None:
        """Suspend retention, because subscriptions unknown to this node may need old messages."""
        if self._ownership_task is not None:
            self._held.ownership.suspend_retention()

    def avoid_leaders(self, node_ids: frozenset[str]) -> None:
        """Set the nodes that cannot use the bucket, to which no slot should return."""
        self._replicator.avoid_leaders(node_ids)

    def begin(self) -> None:
        """Resume replication after a restart, now that the local Raft state has caught up."""
        self._replicator.metadata_caught_up()

    def leave(self) -> bool:
        """Start giving up all slot leadership. Return False if no led slot has other replicas."""
        self._held.ownership.write_progress()
        has_replicas = self._replicator.leadership.step_down()
        self._changed()
        return has_replicas

    @property
    def is_stuck(self) -> bool:
        """Whether this node cannot lead, because its disk is stalled or full."""
        return self._held.is_stuck or not self._state.is_writable

    @property
    def snapshot_progress(self) -> Progress:
        """The state of the snapshots that this node is fetching."""
        return self._replicator.snapshots.progress()

    @property
    def lag(self) -> FollowerLag:
        """How far the followers are behind this node."""
        return self._replicator.lag

    @property
    def incomplete_slots(self) -> Collection[int]:
        """The slots that were dropped for a snapshot or lost, and have not caught up since."""
        return self._replicator.snapshots.incomplete

    def pause_repairs(self) -> None:
        """Start no repair for a while, because its only source is about to be removed."""
        self._replicator.snapshots.sources.pause_repairs()

    @property
    def has_partner(self) -> bool:
        """Whether this node is one of exactly two storage nodes, or is about to get a second."""
        return self._replicator.has_partner

    def withdraw(self) -> None:
        """Leave all slots to the other of two storage nodes. Repeat while ``has_partner``."""
        self._replicator.leadership.withdraw()
        self._changed()

    def _draining(self) -> frozenset[str]:
        members = self._state.members.values()
        return frozenset(member.node_id for member in members if member.state == "draining")

    @property
    def may_balance(self) -> bool:
        """Whether this node is the coordinator and may distribute leadership across nodes."""
        return self._replicator.leadership.may_balance

    def move(self, slots: Collection[int], to: str) -> None:
        """On the coordinator, request that node ``to`` lead ``slots``, without waiting for it."""
        self._replicator.leadership.move(slots, to)
        self._changed()

    async def propagate_metadata(self) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes."""
        done = asyncio.Event()
        self._replicator.barrier.start(done.set)
        self._changed()
        await done.wait()

    def up(self, node_id: str) -> None:
        """Handle a new peer connection, and check soon if the peer can become a storage node."""
        self._invited_s = 0.0
        self._replicator.peer_connected(node_id)
        self._changed()

    def down(self, node_id: str) -> None:
        """Handle the loss of a peer connection."""
        if node_id in self._leaders.led():
            self._suspend_retention()
        self._replicator.peer_disconnected(node_id)

    # --- Effects of the replicator ---

    def credit(self, node_id: str, channel: Channel) -> int:
        """Return the flow-control credit for a peer in bytes; 0 while its catch-up is throttled."""
        if self._paused and channel == Channel.REPLICATION and node_id in self._paused:
            return 0
        return self._links.credit(node_id, channel)

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        """Send a message to a peer. Return False if it was dropped."""
        if 2 * len(body) >= REPLICA_MESSAGE_BYTES and channel == Channel.REPLICATION:
            self._throttle(node_id)
        self._unflushed.add(node_id)
        return self._links.send(node_id, channel, body)

    def propose(self, command: Command) -> None:
        """Submit a Raft command in the background. A rejection is only logged."""
        self._spawn("replication.propose", self._propose(command))

    def read(self, node_id: str, wanted: ReadRange) -> None:
        """Start a background disk read of entries that a follower needs.

        ``wanted`` is (slot, first sequence, end sequence).
        """
        self._spawn("replication.read", self._read(node_id, wanted))

    def run_snapshot_step(self, step: Step) -> None:
        """Run a step of a snapshot transfer in the background."""
        self.deferred_node_ids.add(self._state.node_id)
        self._spawn("replication.snapshot", self._snapshots.run_step(step))

    def notify_progress(self, woken: list[int]) -> None:
        """Wake the readers of the ``woken`` partitions, and recheck requests awaiting a commit."""
        self._held.on_replicated(woken)

    def fail_pending(self) -> None:
        """Fail all requests that wait for a commit, reporting their outcome as unknown."""
        self._held.fail_pending_commits()

    def become_coordinator(self) -> None:
        """Start the coordinator's cluster-wide tasks."""
        self._held.take_over()

    def resign_coordinator(self) -> None:
        """Stop the coordinator's cluster-wide tasks."""
        self._held.give_up()

    def serve_slots(self, slots: frozenset[int]) -> None:
        """Own the subscriptions of exactly these slots, loading them in the background."""
        self._held.ownership.lead(slots)
        if self._ownership_task is None:
            self._ownership_task = self._spawn(
                "replication.subscriptions", self._held.ownership.run()
            )

    # --- Background work ---

    def _changed(self) -> None:
        """Schedule a flush, at most once per iteration of the event loop."""
        if self._replicator.context.is_active and not self._is_flushing:
            self._is_flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flushing = False
        # Replicas must learn of a retention hold before the messages that follow it.
        if self._replicator.flush(send_commits=self._held.ownership.holds_retention):
            self._changed()
        # Otherwise the links would write after the next loop iteration has read more requests.
        while self._unflushed:
            self._links.flush(self._unflushed.pop())
        if self._replicator.streams.has_deferred_commits and not self._is_commit_timer_set:
            self._is_commit_timer_set = True
            self._loop.call_later(_COMMIT_DELAY_S, self._flush_commits)

    def _flush_commits(self) -> None:
        self._is_commit_timer_set = False
        if self._replicator.flush(send_commits=True):
            self._changed()

    def _receive(self, node_id: str, body: bytes) -> None:
        try:
            self._replicator.receive(node_id, body)
        except (ValueError, InvalidRequest) as error:
            if not has_unknown_type(body):
                raise LinkBroken(str(error)) from error
            what = f"Ignoring replication messages from node {short_id(node_id)}"
            self._warn_once(f"type {body[1]}", what, f"this version does not know type {body[1]}")
        self._changed()

    async def _propose(self, command: Command) -> None:
        try:
            outcome = await self._agree(command)
        except SprawlError as error:
            _log.debug("%s was not committed: %s", type(command).__name__, error.detail)
        else:
            if not outcome.is_ok:
                _log.debug("%s: %s", type(command).__name__, outcome.detail)
        finally:
            self._replicator.proposals.finished()

    async def _read(self, node_id: str, wanted: ReadRange) -> None:
        if wanted[1] == 0:
            # A new replica needs state that entries do not carry, and snapshots are throttled.
            self.deferred_node_ids.add(node_id)
            self._replicator.streams.read_completed(node_id, wanted, None)
            self._changed()
            return
        began_s = self._loop.time()
        try:
            found = await self._held.read_stream(*wanted, REPLICA_MESSAGE_BYTES)
        except LogDamaged as error:
            _log.error(
                "slot %d cannot be read for node %s: %s", wanted[0], short_id(node_id), error
            )
            found = None
        except Unavailable as error:
            _log.warning(
                "Will retry reading slot %d for node %s: %s", wanted[0], short_id(node_id), error
            )
            self._replicator.streams.read_failed(node_id, wanted)
            return
        if self._is_traffic_light:
            await asyncio.sleep(min(_PAUSE_FACTOR * (self._loop.time() - began_s), _PAUSE_S_MAX))
        self._replicator.streams.read_completed(node_id, wanted, found)
        # The read has already served as the pause.
        self._end_pause(node_id)

    @property
    def _is_traffic_light(self) -> bool:
        """Whether publish traffic is light, so that catch-up is throttled to protect its latency.

        Under heavy traffic a throttled follower would never catch up.
        """
        return 0 < self._grown_bytes < REPLICA_MESSAGE_BYTES

    def _throttle(self, node_id: str) -> None:
        """Briefly pause catch-up traffic to a node that no quorum needs, after a large message."""
        # A volatile log would meanwhile drop the entries that the node needs next.
        may_pause = (
            self._is_traffic_light and not self._held.is_volatile and node_id not in self._paused
        )
        if may_pause and self._replicator.is_spare(node_id):
            self._paused.add(node_id)
            self._loop.call_later(_PAUSE_S_MAX, self._end_pause, node_id)

    def _end_pause(self, node_id: str) -> None:
        self._paused.discard(node_id)
        self._changed()

    def _update_redundancy(self) -> None:
        """Persist in the background whether peers have all committed entries, if that changed."""
        if self._is_redundancy_stale() and (
            self._redundancy_task is None or self._redundancy_task.done()
        ):
            self._redundancy_task = self._spawn("replication.note", self._store_redundancy())

    def _is_redundancy_stale(self) -> bool:
        is_shared = self._replicator.is_redundant
        is_ours = self._held.is_replica and not self._held.is_lost
        return is_ours and is_shared is not None and is_shared != self._held.is_shared

    async def _store_redundancy(self) -> None:
        while self._is_redundancy_stale():
            is_shared = self._replicator.is_redundant is True
            try:
                await self._held.note_shared(is_shared=is_shared)
            except SprawlError as error:
                # `run` retries in a second.
                _log.warning("Cannot store the log's redundancy flag: %s", error)
                return
            _log.info("%s has all of this log", "Another node" if is_shared else "No other node")

    def _begin_quorum(self) -> None:
        """Enable durability level ``quorum`` for the cluster once a client requests it."""
        state = self._state
        if state.feature_level < FEATURE_QUORUM and self._held.replicas.misses_quorum:
            # Only clusters that use the level need the stricter elections after a crash.
            why = "a client requested it"
            self._warn_once("quorum", "Enabling durability level quorum", why)
            self._replicator.proposals.submit_if_idle(SetFeatureLevel(FEATURE_QUORUM))

    def _warn_once(self, key: str, what: str, why: str) -> None:
        """Log a warning, unless the last one with this key had the same reason."""
        if self._warned.get(key) != why:
            self._warned[key] = why
            _log.warning("%s: %s", what, why)

    async def _request(self, node_id: str, request: bytes) -> str | None:
        """Send a replication control request, followed by this log's storage identity.

        Return "" if the peer accepts, its reason if it does not, or None if the request fails or
        the response is not UTF-8.
        """
        try:
            request += self._held.claim
            response = await self._links.call(node_id, Channel.ACKS, request, _REQUEST_TIMEOUT_S)
            return response.decode()
        except SprawlError as error:
            _log.debug("node %s: %s", short_id(node_id), error.detail)
        except UnicodeDecodeError as error:
            _log.warning("node %s sent a response that is not UTF-8: %s", short_id(node_id), error)
        return None

    async def _handle_request(self, _node_id: str, body: bytes) -> bytes:
        request, claim = body[: len(_REPLICATE)], body[len(_REPLICATE) :]
        if request not in (_CAN_REPLICATE, _REPLICATE):
            raise LinkBroken("unknown replication request type")
        why = await self._held.binding_conflict(claim)
        if not why and not self._held.is_replica and not self._held.is_empty:
            why = "its log contains data from before it joined"
        if why:
            self.deferred_node_ids.add(self._state.node_id)
            return why.encode()
        if request == _REPLICATE:
            if not self._replicator.context.assignments.stored:
                self._suspend_retention()
            await self._held.become_replica(self._changed)
        return b""
