"""Connects the ``Replicator`` state machine to peer links, Raft, the disk and timers.

It also recruits storage nodes and arranges snapshot transfers. Replication costs nothing until a
second node can store the log. A node records on disk that it is a replica before acting as one.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from functools import partial
from typing import Any, Final, Protocol

from sprawl._native import Replicas, SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import (
    FEATURE_DELAYS,
    FEATURE_QUORUM,
    FEATURE_STORAGE_NODES,
    Command,
    Join,
    SetFeatureLevel,
)
from sprawl.cluster.control.state_machine import Outcome
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.replication.admission import Admission
from sprawl.cluster.replication.effects import ReadRange
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.snapshot_rpc import (
    SnapshotSink,
    SnapshotSource,
    download,
    handle_request,
)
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
    SNAPSHOT_REPAIR_S,
    SNAPSHOT_TIMEOUT_S,
)
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")
# Requests on the ack channel, each followed by the sender's bucket binding. The response is empty
# on success, or else the reason for the rejection.
_CAN_REPLICATE: Final = b"\1\6\0\0"
_REPLICATE: Final = b"\1\7\0\0"
_FETCH_SNAPSHOT: Final = b"\1\x09\0\0"
# Asks the coordinator to lead all slots for a while.
_CONSOLIDATE: Final = b"\1\x0b\0\0"
_REQUEST_TIMEOUT_S: Final = 2.0
_INVITE_S: Final = 1.0
# Snapshot status responses. Peers compare these texts, so they are part of the protocol.
_IN_PROGRESS: Final = "it gets a copy of the log"
_RETRYING: Final = "it could not get a copy of the log yet, and tries again soon"
_FAILED: Final = "it could not get a copy of the log, and tries again later"
# The initial delay before a failed snapshot is retried. It doubles with each failure.
_COPY_AGAIN_S: Final = 5.0
# Catch-up throttling: pause for this multiple of a disk read's duration, up to the maximum. A large
# message from memory is followed by the maximum pause.
_PAUSE_FACTOR: Final = 4
_PAUSE_S_MAX: Final = 0.01
# The delay before a node whose snapshot failed is asked again. Each attempt consolidates
# leadership.
_RENEW_AGAIN_S: Final = 300.0


class OwnershipManager(Protocol):
    """Moves the ownership of subscriptions along with slot leadership."""

    def connect(self, leaders: SubscriptionRpc) -> Callable[[bytes], Awaitable[bytes]]:
        """Set the RPC client for other slot leaders, and return the handler for their requests."""

    @property
    def is_sharded(self) -> bool:
        """Whether subscription progress is sharded by partition."""

    @property
    def in_slots(self) -> bool:
        """Whether each subscription's records are replicated in the slot that it belongs to."""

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
        """Whether the log was discarded as corrupt, and is empty until a snapshot replaces it."""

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
    def is_damaged(self) -> bool:
        """Whether corruption has been detected in the log."""

    @property
    def snapshot_source(self) -> SnapshotSource:
        """The interface that serves snapshots of this log."""

    @property
    def head_lsn(self) -> int:
        """The byte position of the end of the log."""

    @property
    def is_empty(self) -> bool:
        """Whether nothing has ever been appended."""

    async def is_whole(self) -> bool:
        """Return whether a new replica can rebuild the log from its entries, without a snapshot."""

    async def inherit(self) -> None:
        """Adopt a log that another cluster replicated, when this node bootstraps a new cluster."""

    def new_copy(self, *, is_strict: bool) -> SnapshotSink:
        """Return a writer for a peer's snapshot, which replaces the local log on restart.

        With ``is_strict``, a snapshot that contains corruption is rejected.
        """

    def request_restart(self, why: str) -> None:
        """Shut down this node cleanly and restart it."""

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
        sole_slots: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        self._held: Final = log
        # Counts the slots for which this node has data that no other node has.
        self._sole_slots: Final = sole_slots
        self._links: Final = links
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
            is_suspended=log.is_lost,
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
        self._leaders: Final = SubscriptionRpc(node_id, links, spawn)
        self._ownership_task: asyncio.Task[None] | None = None
        self._copying: asyncio.Task[None] | None = None
        self._head_lsn = 0
        # Log growth during the last tick.
        self._grown_bytes = 0
        # Spare nodes whose catch-up is paused after a large message.
        self._paused: set[str] = set()
        # Consecutive snapshot failures, and the status of the current or next attempt.
        self._failed_count = 0
        self._snapshot_status = _IN_PROGRESS
        self._inviting: asyncio.Task[None] | None = None
        self._invited_s = 0.0
        self._state = ClusterState(node_id)
        # Readiness does not wait for these nodes: they cannot store this log, or need a snapshot.
        self.deferred_node_ids: Final[set[str]] = set()
        self._redundancy_task: asyncio.Task[None] | None = None
        # Followers that need a snapshot, in order of discovery.
        self._needs_snapshot: dict[str, None] = {}
        self._repair_at_s = 0.0
        # After the source's log proved corrupt, do not replace an intact log before this time.
        self._renew_at_s = 0.0
        # The last reason logged for each subject.
        self._warned: dict[str, str] = {}
        self._leaders.serve(log.ownership.connect(self._leaders))
        links.on_message(Channel.REPLICATION, self._receive)
        links.on_message(Channel.ACKS, self._receive)
        links.on_request(Channel.ACKS, self._handle_request)
        links.on_request(Channel.REPLICATION, self._serve_snapshot)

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
        await self._repair()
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
        before, self._state = self._state.table, state
        self._held.replicas.takes_quorum = state.feature_level >= FEATURE_QUORUM
        self._held.replicas.has_members_without_delays = any(
            member.feature_level < FEATURE_DELAYS for member in state.members.values()
        )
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
        """Whether this node cannot lead: its disk is stalled or its log is being replaced."""
        return self._held.is_stuck or self._replicator.context.is_suspended

    @property
    def lag(self) -> FollowerLag:
        """How far the followers are behind this node."""
        return self._replicator.lag

    @property
    def is_sound(self) -> bool:
        """Whether the log is durable, has no known corruption, and is not being replaced."""
        is_going = self._replicator.context.is_suspended or self._copying is not None
        return not (is_going or self._held.is_damaged or self._held.is_volatile)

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
        return self._links.send(node_id, channel, body)

    def propose(self, command: Command) -> None:
        """Submit a Raft command in the background. A rejection is only logged."""
        self._spawn("replication.propose", self._propose(command))

    def read(self, node_id: str, wanted: ReadRange) -> None:
        """Start a background disk read of entries that a follower needs.

        ``wanted`` is (slot, first sequence, end sequence).
        """
        self._spawn("replication.read", self._read(node_id, wanted))

    def require_snapshot(self, node_id: str) -> None:
        """Ask a follower to fetch a snapshot, unless it was asked recently."""
        if node_id not in self._needs_snapshot:
            self._needs_snapshot[node_id] = None
            self._spawn("replication.renew", self._request_snapshot(node_id))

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

    def _receive(self, node_id: str, body: bytes) -> None:
        try:
            self._replicator.receive(node_id, body)
        except (ValueError, InvalidRequest) as error:
            raise LinkBroken(str(error)) from error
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
            # Irreversible, so clusters that never use the level keep the option to roll back.
            why = "requested by a client; once it is enabled, older versions cannot join"
            self._warn_once("quorum", "level quorum", why)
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

    async def _handle_request(self, node_id: str, body: bytes) -> bytes:
        request, claim = body[: len(_REPLICATE)], body[len(_REPLICATE) :]
        if request not in (_CAN_REPLICATE, _REPLICATE, _FETCH_SNAPSHOT, _CONSOLIDATE):
            raise LinkBroken("unknown replication request type")
        if request == _CONSOLIDATE:
            self._replicator.leadership.consolidate()
            return b""
        why = await self._held.binding_conflict(claim)
        if not why and not self._held.is_replica and not self._held.is_empty:
            why = "its log contains data from before it joined"
        if why:
            self.deferred_node_ids.add(self._state.node_id)
            return why.encode()
        if request == _FETCH_SNAPSHOT:
            self._begin_renewal(node_id)
        if request != _CAN_REPLICATE and self._copying is not None:
            # Any entries that it accepted now would be lost when the snapshot replaces its log.
            return self._snapshot_status.encode()
        if request == _REPLICATE:
            if not self._replicator.context.assignments.stored:
                self._suspend_retention()
            await self._held.become_replica(self._changed)
        return b""

    async def _request_snapshot(self, node_id: str) -> None:
        again_s = _COPY_AGAIN_S
        if node_id == self._replicator.context.remote_coordinator:
            _log.warning(
                "Coordinator %s needs a snapshot: electing another coordinator",
                short_id(node_id),
            )
            self._replicator.leadership.replace_coordinator()
        elif not (self._can_fence(node_id) or self._may_suspend(node_id)):
            what = f"Node {short_id(node_id)} needs a snapshot"
            self._warn_once(
                f"copy {node_id}", what, "waiting for another node's snapshot to finish"
            )
        elif self._can_fence(node_id) or await self._consolidate():
            _log.warning(
                "Node %s needs entries that this log no longer has: asking it to fetch a snapshot",
                short_id(node_id),
            )
            if await self._request(node_id, _FETCH_SNAPSHOT) == _FAILED:
                again_s = _RENEW_AGAIN_S
        await asyncio.sleep(again_s)
        del self._needs_snapshot[node_id]

    def _may_suspend(self, node_id: str) -> bool:
        """Return whether a replica may suspend itself for a snapshot now.

        If all connected replicas need one, they take turns in order of discovery. A sole follower
        always may, because nothing can be committed until it has the snapshot.
        """
        others = self._replicator.storage_nodes & set(self._links.node_ids) - {node_id}
        lacking = [name for name in self._needs_snapshot if name in others or name == node_id]
        return len(lacking) <= len(others) or lacking[0] == node_id

    async def _consolidate(self) -> bool:
        """Request that the coordinator lead all slots, and return whether this node now does.

        A remote coordinator will then detect the need for a snapshot itself.
        """
        coordinator = self._replicator.context.remote_coordinator
        if coordinator is None:
            self._replicator.leadership.consolidate()
        else:
            await self._request(coordinator, _CONSOLIDATE)
        return coordinator is None and self._replicator.context.assignments.has_single_leader

    async def _repair(self) -> None:
        """Fetch a snapshot from the coordinator if the local log is lost or corrupt."""
        if self._held.is_lost and self._replicator.has_partner:
            # Withdraw first, so that the other node can commit alone during the snapshot.
            self._replicator.leadership.withdraw()
            return
        coordinator = self._replicator.context.remote_coordinator
        is_whole = not (self._held.is_lost or (self._held.is_replica and self._held.is_damaged))
        # If a snapshot did not repair the log, retry only after a long delay.
        is_due = self._held.is_lost or self._loop.time() >= self._repair_at_s
        if coordinator is None or coordinator not in self._links.node_ids or is_whole or not is_due:
            return
        if not self._held.is_lost and self._is_needed(coordinator):
            why = "it would block publishes until a third node is available"
            self._warn_once("repair", "The log is corrupt, but its repair is postponed", why)
            return
        if (
            not self._can_fence(self._state.node_id)
            and not self._replicator.context.assignments.has_single_leader
        ):
            await self._request(coordinator, _CONSOLIDATE)
        elif self._held.is_lost:
            self._begin_copy(coordinator)
        elif self._copying is None:
            self._repair_at_s = self._loop.time() + SNAPSHOT_REPAIR_S
            self._begin_copy(coordinator, is_strict=True)

    def _is_needed(self, coordinator: str) -> bool:
        """Return whether the coordinator needs this node for a quorum until a third returns."""
        others = self._replicator.storage_nodes - {coordinator, self._state.node_id}
        is_alone = bool(others) and others.isdisjoint(self._links.node_ids)
        return is_alone and not self._can_fence(self._state.node_id)

    def _can_fence(self, node_id: str) -> bool:
        """Return whether a node replicates no slot and a new epoch can invalidate its past acks.

        Such a node can safely replace its log with a snapshot from any source.
        """
        is_fenced = self._state.feature_level >= FEATURE_STORAGE_NODES
        return is_fenced and not self._replicator.is_assigned(node_id)

    async def _suspend_and_fence(self) -> bool:
        """Suspend replication, and start a new epoch in all slots to invalidate our earlier acks.

        Return False if this node cannot be fenced that way. Raises Unavailable if it is assigned a
        slot meanwhile.
        """
        me = self._state.members.get(self._state.node_id)
        if me is None or not self._held.is_replica or not self._can_fence(me.node_id):
            return False
        if not self._replicator.suspend_if_unassigned() or not (await self._agree(Join(me))).count:
            raise Unavailable("this node has become an assigned replica", retry_after_s=1)
        return True

    def _begin_renewal(self, requester: str) -> None:
        """Start replacing the local log with a snapshot, as the slot leader ``requester`` asked.

        The source is the coordinator if that is another node, or else ``requester``. An assigned
        replica that still has its log accepts only a snapshot without corruption.
        """
        node_id = self._replicator.context.remote_coordinator or requester
        if self._held.is_lost or self._replicator.is_redundant is None:
            self._begin_copy(node_id)
        elif self._loop.time() >= self._renew_at_s:
            self._begin_copy(node_id, is_strict=True)

    def _begin_copy(self, node_id: str, *, is_strict: bool = False) -> None:
        if self._copying is None:
            work = self._copy(node_id, is_strict=is_strict)
            self._copying = self._spawn("replication.copy", work)

    def _serve_snapshot(self, node_id: str, body: bytes) -> bytes | Awaitable[bytes]:
        """Handle a snapshot request. For an assigned replica, keep leading all slots meanwhile."""
        if self._replicator.is_assigned(node_id):
            self._replicator.leadership.consolidate()
        return handle_request(
            self._held.snapshot_source,
            node_id,
            body,
            partial(self._replicator.reappend_uncommitted, node_id),
        )

    async def _require_redundancy(self) -> None:
        """Raise Unavailable if replacing this log would lose the only full history of any slot."""
        is_kept = self._held.is_replica and not self._held.is_lost
        if is_kept and self._sole_slots is not None and (count := await self._sole_slots()):
            detail = f"no other reachable storage node has the full history of {count} slots yet"
            raise Unavailable(detail, retry_after_s=1)

    async def _copy(self, node_id: str, *, is_strict: bool) -> None:
        """Download a snapshot and restart with it. On failure, resume and back off.

        ``node_id`` is the source. With ``is_strict``, a snapshot that contains corruption is
        rejected.
        """

        async def call(request: bytes) -> bytes:
            return await self._links.call(node_id, Channel.REPLICATION, request, SNAPSHOT_TIMEOUT_S)

        def suspend() -> None:
            is_known = self._held.is_replica and not is_fenced
            if is_known and not self._replicator.suspend_for_snapshot(node_id):
                raise Unavailable("another node leads now", retry_after_s=1)

        _log.info("Fetching a snapshot from node %s", short_id(node_id))
        is_fenced = False
        try:
            await self._require_redundancy()
            is_fenced = await self._suspend_and_fence()
            copy = await asyncio.to_thread(partial(self._held.new_copy, is_strict=is_strict))
            try:
                size = await download(copy, call, asyncio.to_thread, suspend)
            except (SprawlError, OSError):
                # No thread is using the snapshot any more.
                await asyncio.to_thread(copy.remove)
                raise
            finally:
                # After a cancellation a thread may still be writing, and `close` waits for it.
                await asyncio.to_thread(copy.close)
        except (SprawlError, OSError) as error:
            _log.warning("Failed to fetch a snapshot from node %s: %s", short_id(node_id), error)
            if isinstance(error, LogDamaged):
                self._renew_at_s = self._loop.time() + SNAPSHOT_REPAIR_S
                if len(self._replicator.storage_nodes) == 2:
                    # Both logs are corrupt and each attempt blocks publishes, so stop until
                    # restart.
                    self._repair_at_s = math.inf
            if self._held.is_replica and not self._held.is_lost:
                self._replicator.resume()
            if isinstance(error, Unavailable):
                # The source changed or was busy. Retry soon, as publishes may wait for this node.
                self._snapshot_status = _RETRYING
                await asyncio.sleep(_COPY_AGAIN_S)
            else:
                self._snapshot_status = _FAILED
                # Do not back off with volatile logs, which are short and drop entries quickly.
                pause_s = _COPY_AGAIN_S * (1 if self._held.is_volatile else 2**self._failed_count)
                await asyncio.sleep(min(pause_s, SNAPSHOT_REPAIR_S))
                self._failed_count += 1
            self._snapshot_status, self._copying = _IN_PROGRESS, None
        else:
            self._held.request_restart(
                f"received a snapshot from node {short_id(node_id)}, {size} bytes"
            )
