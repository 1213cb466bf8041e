"""Pass the events of links, gossip and Raft to the components that they concern.

The engine routes only by committed slot tables, and has no routes until the node has a cluster.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from sprawl.cluster.addresses import format_address
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.gossip import Member as GossipMember
from sprawl.cluster.links import Identity
from sprawl.cluster.load import Load
from sprawl.cluster.membership.components import Components
from sprawl.cluster.membership.interfaces import LocalData, NodeRuntime
from sprawl.cluster.membership.joining.readiness import wait_for_replicas
from sprawl.cluster.membership.peer_clocks import cluster_offset_s
from sprawl.cluster.view import ClusterView
from sprawl.common.features import BASE_FEATURE_LEVEL


class EventRouter:
    """Updates the ``parts`` that ``build`` creates, and publishes the resulting view of the cluster."""

    def __init__(
        self, build: Callable[[EventRouter], Components], data: LocalData, runtime: NodeRuntime
    ) -> None:
        self._replicas: Final = data.engine.replicas
        self._runtime: Final = runtime
        self.pending_replicas: set[str] = set()
        """Nodes that must become replicas before this node first reports ready."""
        self.membership_task: asyncio.Task[None] | None = None
        """Runs the registration or, with a stale data directory, the resync."""
        self.parts: Final = build(self)

    def on_link_up(self, peer: Identity) -> None:
        """Start using a new link."""
        parts = self.parts
        parts.monitor.link_up(peer)
        parts.duplicate_id.link_up()
        parts.router.link_up(peer.node_id)
        parts.registration.verify_peer(peer.node_id)
        if parts.replication is not None:
            parts.replication.peer_connected(peer.node_id)
        self.reapply_state()

    def on_link_down(self, node_id: str) -> None:
        """Stop using a closed link."""
        parts = self.parts
        parts.monitor.link_down(node_id)
        parts.router.link_down(node_id)
        parts.registration.link_down(node_id)
        if parts.replication is not None:
            parts.replication.peer_disconnected(node_id)
        self.reapply_state()

    def on_raft_message(self, node_id: str, body: bytes) -> None:
        """Pass a message of a verified peer to Raft."""
        parts = self.parts
        # A stale journal may lack votes and entries. Raft resends the messages dropped here.
        if parts.registration.verify_peer(node_id) and parts.raft.is_open:
            parts.raft.control.receive(node_id, body)

    def on_gossip_change(self, member: GossipMember) -> None:
        """Apply a change in a peer's liveness."""
        self.parts.peers.on_gossip_change(member)
        self.reapply_state()

    def on_loads(self, loads: Mapping[str, Load], has_stuck_changed: bool) -> None:
        """Apply the members' latest load reports."""
        parts = self.parts
        if has_stuck_changed:
            self.reapply_state()
        if parts.replication is not None:
            parts.replication.replicator.avoid_leaders(parts.monitor.without_bucket)
        parts.router.update_latencies(loads)

    def on_registered(self) -> None:
        """Start what waits until the cluster knows this run of the node."""
        parts = self.parts
        parts.split_brain.check_seeds()
        if parts.replication is not None:
            parts.replication.replicator.metadata_caught_up()

    def on_stale_directory(self, boot_count: int, members: Sequence[Member]) -> None:
        """Disconnect because the data directory is stale, and ask to rejoin with an empty one.

        ``boot_count`` identifies the later run of this node that used another directory.
        ``members`` are peers to ask, in addition to the seeds and the members in the local Raft
        state.
        """
        parts = self.parts
        if not parts.lifecycle.is_serving or self.membership_task is None:
            return
        parts.resync.mark_stale(boot_count)
        seeds = [
            format_address(*parts.peers.address(member))
            for member in (*members, *parts.raft.state.members.values())
            if member.node_id != parts.node.node_id
        ]
        self._publish_view(replace(parts.raft.state, leader_id=None))
        parts.lifecycle.is_serving = False
        parts.peers.detach()
        self.membership_task.cancel()
        seeds += parts.node.seeds
        self.membership_task = self._runtime.spawn("cluster.resync", parts.resync.run(seeds))

    async def synchronize_clock(self) -> bool:
        """Start node time from the members' clocks. Return False if too few of them respond."""
        if not self._runtime.node_clock.is_synchronized:
            loads = await self.parts.monitor.poll()
            offsets_s = {name: load.clock_ahead_s for name, load in loads.items()}
            offset_s = cluster_offset_s(offsets_s, self.parts.raft.state.voters)
            if offset_s is None:
                return False
            await self._runtime.node_clock.synchronize(offset_s)
            self.reapply_state()
        return True

    async def wait_for_replicas(self) -> None:
        """Report ready once ``pending_replicas`` have become replicas."""
        if (replication := self.parts.replication) is not None:
            await wait_for_replicas(
                self.pending_replicas,
                lambda: self.parts.raft.state,
                lambda: replication.deferred_node_ids,
            )
        self.pending_replicas = set()
        self.reapply_state()

    def update_liveness(self) -> None:
        """Tell Raft which peers are responsive."""
        self.parts.raft.update_liveness(self.parts.monitor.stuck)

    def reapply_state(self) -> None:
        """Apply the current Raft state again."""
        self.apply_state(self.parts.raft.state)

    def apply_state(self, state: ClusterState) -> None:
        """Update every component after a change in the Raft state or in a peer's liveness."""
        parts = self.parts
        self.update_liveness()
        if not parts.lifecycle.is_serving or not state.members:
            return
        peers, router = parts.peers, parts.router
        if not parts.registration.catch_up(state):
            # Keep every link: the Raft leader may have left and rejoined in the replayed history.
            peers.add_members(state)
            return
        if parts.is_registered() and (conflict := parts.registration.id_conflict(state)):
            # Two nodes joined with the same id at once. This one has not been given a slot.
            self._runtime.fail(conflict)
            return
        state = self._with_own_level(state)
        lowest = min(member.feature_level for member in state.members.values())
        self._replicas.common_feature_level = max(lowest, BASE_FEATURE_LEVEL)
        if parts.replication is not None:
            router.table_epoch = state.table_epoch
            down = {name for name, status in peers.liveness().items() if status in ("dead", "left")}
            # A closed port reveals a killed process long before gossip does.
            down |= parts.links.dialer.not_listening
            parts.replication.update(state, down, peers.connectivity_reports(), parts.monitor.stuck)
            router.update_relays()
        elif state.table is not None and state.table_epoch != router.table_epoch:
            router.table_epoch = state.table_epoch
            router.set_table(state.table)
        peers.set_members(state)
        parts.quorum.update(state)
        router.update_read_routes()
        self._publish_view(state)

    def _with_own_level(self, state: ClusterState) -> ClusterState:
        """Give a sole member the level of its directory, which it may have finalized without Raft."""
        parts = self.parts
        me, level = parts.node.node_id, parts.node.boots.feature_level
        if not parts.raft.is_sole_member or state.members[me].feature_level >= level:
            return state
        return replace(state, members={me: structs.replace(state.members[me], feature_level=level)})

    def _publish_view(self, state: ClusterState) -> None:
        self._runtime.publish_view(
            ClusterView(
                members=self.parts.peers.member_views(state),
                leader_id=state.leader_id,
                cluster_id=state.cluster_id,
                term=state.term,
                table=state.table,
                slot_index=state.slot_index,
                placement=state.placement,
                assigned_broker_ids=state.broker_ids,
                leader_overrides=state.leader_overrides,
                pending_replicas=tuple(sorted(self.pending_replicas)),
            )
        )
