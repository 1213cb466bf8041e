"""Entry point of the replication state machine, which does no I/O and is deterministic.

``Replicator`` records each input in the shared ``Context`` and calls its components in order:

- ``SlotRoles`` tells the log which slots to lead and follow, and ``PeerStreams`` ships entries.
- The native ``Dispatcher`` handles appends, acks and commit positions. Peer links call it directly,
  and so does the ``FlushScheduler`` in the steady state.
- ``MetadataBroadcast`` exchanges the topics and subscriptions of slots that a node does not store.
- ``ServedSlots`` decides when a leader accepts client requests, and ``SlotIsolation`` when it stops.
- ``Elections`` replaces failed leaders, and ``CommitWatchdog`` detects one that commits nothing.
- ``SnapshotReceiver`` copies the slots whose entries cannot be shipped.
- ``Leadership``, ``PreferredLeaders`` and ``ReplicaPlacement`` plan voluntary changes, which
  ``Transfers`` executes.

Invariants: the log knows an epoch before it accepts entries in it, a restarted node leads only in
epochs that began after the restart, and a node catches up before it becomes a replica.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.placement import PlacedNode
from sprawl.cluster.replication.barrier import Barrier, is_barrier_message
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.cluster.replication.isolation import SlotIsolation
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.commit_watchdog import CommitWatchdog, is_commit_probe
from sprawl.cluster.replication.leadership.connectivity import AbsentNodes, LinkMonitor
from sprawl.cluster.replication.leadership.elections import Elections
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.cluster.replication.leadership.policy import Leadership
from sprawl.cluster.replication.leadership.preferred_leaders import PreferredLeaders
from sprawl.cluster.replication.leadership.proposals import Proposals
from sprawl.cluster.replication.leadership.replica_placement import ReplicaPlacement
from sprawl.cluster.replication.leadership.transfers import Transfers
from sprawl.cluster.replication.messages import (
    FETCH_HEADER,
    SNAPSHOT_NOTICE_HEADER,
    decode_snapshot_notice,
    decode_transfer,
    is_position_report,
    is_transfer_request,
)
from sprawl.cluster.replication.metadata import MetadataBroadcast, is_metadata_message
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.replication.serving import ServedSlots
from sprawl.cluster.replication.snapshot_receiver import SnapshotReceiver
from sprawl.cluster.replication.streams import PeerStreams
from sprawl.cluster.slot_index import SlotIndex
from sprawl.common.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")


class Replicator:
    """One node's replication state machine. Each input calls ``effects`` synchronously.

    Pass ``is_rejoining`` if the node was a replica before this start; it then stays passive until
    ``metadata_caught_up``.
    """

    def __init__(
        self,
        node_id: str,
        log: Replicas,
        effects: Effects,
        *,
        now_ns: Callable[[], int],
        is_rejoining: bool,
    ) -> None:
        self._log = log
        self._effects = effects
        self._now_ns = now_ns
        context = Context(node_id, is_rejoining=is_rejoining)
        proposals, links = Proposals(effects), LinkMonitor()
        health = NodeHealth(context, links)
        self.context: Final = context
        self.proposals: Final = proposals
        self.dispatcher: Final = log.new_dispatcher()
        self.streams: Final = PeerStreams(context, log, self.dispatcher, effects)
        self.roles: Final = SlotRoles(context, log, now_ns)
        self.barrier: Final = Barrier(context, log, effects)
        self._metadata = MetadataBroadcast(context, log, effects, self.streams, now_ns)
        self._served = ServedSlots(context, log, effects)
        self._isolation = SlotIsolation(context, log, self._served)
        self.lag: Final = FollowerLag(context, log, self.dispatcher)
        self.watchdog: Final = CommitWatchdog(context, log, effects, health, self.lag)
        self._elections = Elections(context, log, effects, proposals, health)
        self._transfers = Transfers(context, log, proposals, self.roles, self._served, self.lag)
        self._placement = ReplicaPlacement(context, log, proposals, self.lag, self._transfers)
        self.preferred: Final = PreferredLeaders(context, log, health, self.lag, self._transfers)
        self.leadership: Final = Leadership(
            context,
            effects,
            proposals=proposals,
            health=health,
            lag=self.lag,
            served=self._served,
            transfers=self._transfers,
            elections=self._elections,
            preferred=self.preferred,
        )
        self.snapshots: Final = SnapshotReceiver(context, log, effects, self._apply_roles)
        self._absent = AbsentNodes()
        self._warned_peers: set[str] = set()
        self._update_dispatcher()

    @property
    def storage_nodes(self) -> frozenset[str]:
        """The nodes that are a replica or a learner of any slot."""
        assignments = self.context.assignments
        return assignments.storage_nodes | assignments.placement.node_ids

    @property
    def may_admit(self) -> bool:
        """Whether this node is the coordinator and may admit storage nodes."""
        context = self.context
        is_ready = self._served.is_coordinator or not context.is_active
        return context.assignments.coordinator == context.me and is_ready

    @property
    def has_recovered(self) -> bool:
        """Whether this node, after losing unsynced entries, has refetched or leads every slot."""
        is_replicating = bool(self.context.assignments.stored) and self.context.is_participating
        return is_replicating and not self._log.possibly_incomplete_slots()

    @property
    def is_redundant(self) -> bool | None:
        """Whether other nodes have all of this node's committed entries.

        None if this node is not a replica of any slot, or is still rejoining after a restart.
        """
        return None if self.context.is_rejoining else self.context.assignments.is_redundant

    @property
    def has_partner(self) -> bool:
        """Whether this node is one of exactly two storage nodes, or is about to get a second."""
        context, assignments = self.context, self.context.assignments
        joining = context.connected.keys() & assignments.placement.node_ids - context.draining
        is_alone = assignments.storage_nodes == {context.me} and assignments.is_undersized
        return assignments.is_pair or (bool(joining) and is_alone)

    @property
    def is_steady(self) -> bool:
        """Whether all members are healthy and connected, and no timeout or retry is pending."""
        context, assignments, sources = (
            self.context,
            self.context.assignments,
            self.snapshots.sources,
        )
        return not (
            context.is_rejoining
            or context.is_repairing
            or context.draining
            or context.stalled
            or context.preferred_leaders
            or context.without_bucket
            or context.installing
            or context.witnessed
            or any(context.link_reports.values())
            or not context.dead.isdisjoint(assignments.members)
            or len(assignments.members.difference(context.connected)) > 1
            or assignments.vacancies
            or assignments.learning
            or assignments.promotable
            or assignments.unsynced_pairs
            or sources.required
            or sources.corrupt
            or self._transfers.is_running
            or self.proposals.is_pending
            or self.barrier.is_waiting
            or self.preferred.is_backing_off
            or not self.lag.is_steady
            or self._log.awaited_bytes
        )

    @property
    def has_unfinished_work(self) -> bool:
        """Whether log progress needs ``flush``, as opposed to only the dispatcher's part of it."""
        return (
            self.barrier.is_waiting
            or self._transfers.is_running
            or self._served.is_recovering
            or self.streams.has_queued_reads
        )

    def is_assigned(self, node_id: str) -> bool:
        """Return whether a node is a replica of any slot, so commits may rely on its acks."""
        return node_id in self.context.assignments.storage_nodes

    def is_spare(self, node_id: str) -> bool:
        """Return whether a node's catch-up can be throttled, because no write quorum needs it.

        It must not be a replica of any slot, and at least three storage nodes must exist, with none
        lagging.
        """
        assignments = self.context.assignments
        if assignments.is_undersized or self.is_assigned(node_id):
            return False
        return not any(map(self.lag.is_lagging, assignments.storage_nodes))

    # --- Cluster metadata ---

    def update(
        self,
        index: SlotIndex,
        raft_leader: str | None,
        dead: Collection[str],
        draining: Collection[str] = (),
        voters: Collection[str] = (),
        link_reports: Mapping[str, frozenset[str] | None] | None = None,
        stalled: Collection[str] = (),
        placed: tuple[PlacedNode, ...] = (),
    ) -> None:
        """Apply the latest slot table, Raft roles and node health, and advance slot elections.

        ``link_reports`` maps each live node to the peers that it cannot reach. ``stalled`` lists
        the nodes that report a stalled disk or a wrong clock. ``placed`` is Raft's placement.
        """
        context, table = self.context, index.table
        assert table is not None, "the cluster is not bootstrapped"
        context.raft_leader, context.voters = raft_leader, frozenset(voters)
        self._absent.mark_seen(link_reports or ())
        context.dead, context.draining = frozenset(dead) | self._absent.overdue, frozenset(draining)
        context.link_reports, context.stalled = link_reports or {}, frozenset(stalled)
        if context.table is None or table.table_epoch != context.table.table_epoch:
            context.table, context.placed = table, placed
            self._apply_slot_table(index)
        if context.is_active:
            self._elections.advance()

    def override_leaders(self, overrides: Mapping[int, str]) -> None:
        """Apply Raft's overrides of preferred leaders. Call it after ``update``."""
        context = self.context
        if context.table is None or overrides == context.leader_overrides:
            return
        context.leader_overrides = overrides
        before = context.assignments
        context.assignments = before.with_table(before.index, context.placed, overrides)
        if context.is_active and context.is_participating:
            # The creation of a topic waits for these transfers.
            self._transfers.end_pause()
            self.preferred.tick()

    def metadata_caught_up(self) -> None:
        """Resume replication after a restart, now that the local Raft state has caught up."""
        context = self.context
        context.is_metadata_current = True
        if context.is_rejoining and context.table is not None:
            self._apply_slot_table(context.assignments.index)
            self._elections.advance()

    def prefer_leaders(self, node_ids: frozenset[str]) -> None:
        """Set the nodes to which this node should yield leadership. Empty means keep leading."""
        self.context.preferred_leaders = node_ids

    def avoid_leaders(self, node_ids: frozenset[str]) -> None:
        """Set the nodes that cannot use the bucket, to which no slot should return."""
        self.context.without_bucket = node_ids

    # --- Peers and time ---

    def peer_connected(self, node_id: str) -> None:
        """Register a connection, and request the entries of the slots that the peer leads."""
        context = self.context
        if node_id not in context.connected:
            context.connected[node_id] = context.peer_number(node_id)
            self.dispatcher.connect(context.connected[node_id])
            context.quiet_ticks = 0
            context.dead -= self._absent.overdue & {node_id}
            self._absent.mark_seen([node_id])
            self._metadata.subscribe(node_id)
            self.streams.request_entries(node_id)

    def peer_disconnected(self, node_id: str) -> None:
        """Discard all state that is tied to the connection to a peer."""
        # A protocol error may have followed messages that were dispatched in the same read.
        self.handle_events()
        self.streams.cancel_reads(node_id)
        self._elections.peer_disconnected(node_id)
        self.watchdog.peer_disconnected(node_id)
        self.dispatcher.disconnect(self.context.peer_number(node_id))
        self._log.lose_metadata_peer(self.context.peer_number(node_id))
        peer = self.context.connected.pop(node_id, None)
        if peer is not None and self.context.is_active:
            self._log.lose_peer(peer)
        self.roles.remove_fetcher(node_id)

    def receive(self, node_id: str, body: bytes) -> None:
        """Handle a peer's message. Raise ValueError or InvalidRequest if it is malformed."""
        context = self.context
        if is_barrier_message(body):
            self.barrier.receive(node_id, body)
            return
        if is_commit_probe(body):
            self.watchdog.receive(node_id, body)
            return
        if is_metadata_message(body):
            self._metadata.receive(node_id, body)
            return
        if is_position_report(body):
            self._elections.receive_positions(node_id, body)
            return
        if is_transfer_request(body):
            if node_id == context.assignments.coordinator:
                self.leadership.handle_transfer_request(*decode_transfer(body))
            return
        if body.startswith(SNAPSHOT_NOTICE_HEADER):
            if self.dispatcher.is_accepting:
                self.snapshots.require(decode_snapshot_notice(body))
            return
        if body.startswith(FETCH_HEADER) and self.dispatcher.is_accepting:
            self.roles.add_fetcher(node_id)
        if self.dispatcher.receive(context.peer_number(node_id), body, self._now_ns()):
            self.handle_events()

    def handle_events(self) -> None:
        """Act on the results of dispatched messages that cannot wait for the next ``flush``."""
        context = self.context
        refetch_peers, is_full, rejections = self.dispatcher.take_events()
        if refetch_peers or is_full or rejections:
            self.watchdog.record_rejected_append()
        if is_full:
            context.quiet_ticks = 0
        self._fail_abandoned_requests()
        self.report_progress()
        for peer, slot, reason, has_diverged in rejections:
            if has_diverged:
                self.snapshots.replace_diverged(slot)
            # Warn once: the same entries are fetched and rejected again until something changes.
            if (node_id := context.peer_names[peer]) not in self._warned_peers:
                self._warned_peers.add(node_id)
                _log.warning("node %s, slot %d: %s", short_id(node_id), slot, reason)
        for peer in refetch_peers:
            self.streams.request_entries(context.peer_names[peer])

    def report_progress(self) -> None:
        """Notify readers and pending requests once for all messages handled since the last call."""
        if (woken := self.dispatcher.take_progress()) is not None:
            self._effects.notify_progress(woken)

    def flush(self, *, send_commits: bool = False) -> bool:
        """Send pending messages and act on log progress. Return True if more can be sent at once.

        With ``send_commits``, send commit positions now instead of on the next tick.
        """
        self.report_progress()
        # Send topic records before the batches that need them.
        has_more = self._metadata.flush()
        has_more |= self.streams.flush(send_commits=send_commits or self.barrier.is_waiting)
        self._served.check_recovery()
        self._transfers.try_finish()
        self.barrier.flush(has_backlog=has_more)
        return has_more

    def tick(self) -> None:
        """Run retries, timeouts and placement decisions. Call ten times per second."""
        context = self.context
        context.ticks += 1
        context.quiet_ticks += 1
        context.table_age_ticks += 1
        # Retry quickly after a change, because the peer may learn of it later than this node.
        is_recent = context.quiet_ticks <= limits.REPLICA_REPORT_SOON_TICKS
        retry = is_recent or context.quiet_ticks % limits.REPLICA_REPORT_TICKS == 0
        self.streams.tick(retry=retry)
        self._metadata.tick()
        self._absent.tick(self.storage_nodes - {context.me})
        context.dead |= self._absent.overdue
        if context.is_participating:
            self.watchdog.tick()
        self.leadership.check_connectivity()
        self.leadership.check_partition()
        self._elections.advance()
        self.lag.tick()
        self._transfers.tick()
        if context.is_participating:
            self._isolation.tick()
            self.snapshots.tick()
            if slots := self.snapshots.sources.take_refetch_slots():
                # After a notice, the leader waits for a new fetch request. Send it at once, because
                # entries that are still in flight would make the stream look active again.
                self._log.refetch(slots)
                self.streams.request_all_entries()
            self._fail_abandoned_requests()
            if repairs := self.snapshots.led_repairs():
                self._transfers.transfer_leadership(repairs)
            self.leadership.yield_if_unfit()
            self._placement.replace_failed_nodes()
            self._placement.promote_learners()
            self._placement.remove_surplus_replicas()
            self.preferred.tick()
            self._placement.mark_pairs_in_sync()
        self.leadership.tick_consolidation(retry=retry)

    def _apply_slot_table(self, index: SlotIndex) -> None:
        """Update all components for a slot table.

        Routes are published before roles are applied, so that the log knows the new epochs first.
        """
        context, served = self.context, self._served
        assignments = context.assignments = context.assignments.with_table(
            index, context.placed, context.leader_overrides
        )
        context.table_age_ticks = 0
        self._elections.table_changed()
        if assignments.is_replicated and not context.is_active:
            context.is_active = True
            if assignments.coordinator == context.me:
                served.continue_as_coordinator()
        if not context.is_active:
            assert index.table is not None, "routes are derived from a slot table"
            self._effects.route(index.table)
            return
        served.drop_lost_slots()
        if context.is_rejoining:
            context.is_rejoining = not context.is_metadata_current or bool(assignments.led)
        self._update_dispatcher()
        served.update_coordinator()
        served.begin_recovery(self.roles.newly_led())
        self._transfers.drop_finished()
        served.publish_routes()
        context.quiet_ticks = 0
        if context.is_rejoining:
            return
        self.roles.apply()
        self._fail_abandoned_requests()
        self._metadata.roles_changed()
        self._log.copies = assignments.copies
        served.check_recovery()
        served.serve_ready_slots()
        self._effects.notify_progress([])
        self.streams.request_all_entries()

    def _update_dispatcher(self) -> None:
        context = self.context
        self.dispatcher.set_status(
            is_active=context.is_active,
            is_participating=context.is_participating,
            is_pair=context.assignments.is_pair,
            has_single_leader=context.assignments.has_single_leader,
        )

    def _apply_roles(self) -> None:
        self.roles.apply()
        self._metadata.roles_changed()
        self.streams.request_all_entries()

    def _fail_abandoned_requests(self) -> None:
        """Fail the requests that may depend on truncated or abandoned entries, and unblock the rest."""
        if self._log.void_mark() is not None:
            self._effects.fail_pending()
            self._log.clear_void_mark()
            self._effects.notify_progress([])
