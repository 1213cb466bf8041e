"""Construct and connect a node's cluster components, without starting them."""

# ruff: noqa: PLW0108 # a lambda calls a component that is created later

import os
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final, Protocol

from sprawl._hot.listener import Listener
from sprawl.cluster.balance import Balancing
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.forward import Forwarding
from sprawl.cluster.links import Identity, LinkEvents, Links, PeerTrust
from sprawl.cluster.load import Load
from sprawl.cluster.membership.admin.drain import Drainer
from sprawl.cluster.membership.admin.finalization import Finalizer
from sprawl.cluster.membership.admin.operations import Admin
from sprawl.cluster.membership.admin.removal import Remover
from sprawl.cluster.membership.interfaces import LocalData, NodeRuntime
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.cluster.membership.joining.duplicate_id import DuplicateIdGuard
from sprawl.cluster.membership.joining.join_handler import JoinHandler
from sprawl.cluster.membership.joining.old_peers import OldPeerGuard
from sprawl.cluster.membership.joining.registration import Registration
from sprawl.cluster.membership.joining.resync import Resync
from sprawl.cluster.membership.joining.split_brain import SplitBrainGuard
from sprawl.cluster.membership.local_node import Lifecycle, LocalNode
from sprawl.cluster.membership.peer_monitor import PeerMonitor
from sprawl.cluster.membership.peers import Peers
from sprawl.cluster.membership.quorum_gate import QuorumGate
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.cluster.membership.read_barrier import ReadBarrier
from sprawl.cluster.membership.router import Router
from sprawl.cluster.membership.status import add_cluster_health
from sprawl.cluster.rates import Rates
from sprawl.cluster.replication import Replication
from sprawl.cluster.slot_copies import SlotCopies
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.rpc.channels import Channel


class _Events(Protocol):
    """The events that concern several components. ``EventRouter`` describes them."""

    def on_link_up(self, peer: Identity) -> None: ...
    def on_link_down(self, node_id: str) -> None: ...
    def on_raft_message(self, node_id: str, body: bytes) -> None: ...
    def on_loads(self, loads: Mapping[str, Load], has_stuck_changed: bool) -> None: ...
    def on_registered(self) -> None: ...
    def on_stale_directory(self, boot_count: int, members: Sequence[Member]) -> None: ...
    def update_liveness(self) -> None: ...
    def apply_state(self, state: ClusterState) -> None: ...
    def reapply_state(self) -> None: ...
    async def synchronize_clock(self) -> bool: ...


class Components:
    """The cluster components of one node. Create them on the event loop."""

    def __init__(
        self,
        node: LocalNode,
        trust: PeerTrust,
        data: LocalData,
        runtime: NodeRuntime,
        listener: Listener,
        *,
        events: _Events,
    ) -> None:
        self.node: Final = node
        self.log: Final = data.log
        self.rng: Final = Random(os.urandom(32))  # noqa: S311 # for jitter and command ids
        self.lifecycle: Final = Lifecycle()
        self._events: Final = events
        # Each step uses only the components of earlier steps. Calls in the other direction go
        # through `events` or a lambda, and happen only after the start.
        self._build_transport(trust, data, runtime, listener)
        self._build_joining(data, runtime)
        self._build_replication(data, runtime)
        self._build_request_handlers(data, runtime)

    def _build_transport(
        self, trust: PeerTrust, data: LocalData, runtime: NodeRuntime, listener: Listener
    ) -> None:
        """Create the links, the Raft group and the routing of requests."""
        node = self.node
        self.links = Links(
            Identity(node.node_id, node.boot_count, (node.host, node.port)),
            trust,
            LinkEvents(
                on_up=self._events.on_link_up,
                on_down=self._events.on_link_down,
                on_credit=lambda node_id: self.forwarding.flush(node_id),
                on_not_listening=lambda _: self._events.reapply_state(),
                on_id_conflict=lambda node_id, age_s: self.duplicate_id.on_rejected(node_id, age_s),
                on_foreign_dial=lambda address: self.split_brain.on_caller(address),
                on_heartbeat=lambda is_late: self.raft.check_progress(is_late),
                on_overdue=self._events.update_liveness,
                on_unresponsive=self._events.reapply_state,
                on_suspect=lambda node_id: self.peers.suspect(node_id),
            ),
            spawn=runtime.spawn,
            rng=self.rng,
            is_removed=lambda node_id: self.peers.is_removed(node_id),
            accepts_old_peer=lambda peer: self.old_peers.accepts(peer),
        )
        links = self.links
        self.peers = Peers(node.node_id, links)
        self.raft = RaftGroup(
            node,
            links,
            self.log,
            clock=runtime.clock,
            rng=self.rng,
            now_ns=runtime.node_clock.now_ns,
            on_change=self._events.apply_state,
            on_fatal=runtime.fail,
        )
        self.read_barrier = ReadBarrier(self.raft)
        self.forwarding = Forwarding(
            node.node_id,
            links.sender(Channel.FORWARD),
            listener.factory,
            hurry=links.flush,
            table_epoch=lambda: self.router.table_epoch,
        )
        self.router = Router(data.engine, self.forwarding, links, self.raft, self.peers)
        listener.use_forwarder(self.forwarding.open)
        links.on_message(Channel.RAFT, self._events.on_raft_message)
        links.on_message(Channel.FORWARD, self.forwarding.receive)

    def _build_joining(self, data: LocalData, runtime: NodeRuntime) -> None:
        """Create the components that find a cluster, register with it and check identities."""
        node, links, raft, peers = self.node, self.links, self.raft, self.peers
        spawn, on_fatal = runtime.spawn, runtime.fail
        self.discovery = Discovery(
            node,
            links,
            raft,
            self.log,
            clock=runtime.clock,
            node_clock=runtime.node_clock,
            spawn=spawn,
            describe_data=data.describe,
        )
        self.quorum = QuorumGate(
            data.engine,
            links,
            raft,
            self.router,
            self.log,
            formation=self.discovery.formation,
            clock=runtime.node_clock,
            is_registered=self.is_registered,
        )
        self.split_brain = SplitBrainGuard(
            node,
            links,
            raft,
            self.discovery,
            spawn=spawn,
            is_standalone=self.is_standalone,
            describe_data=data.describe,
            on_fatal=on_fatal,
        )
        self.duplicate_id = DuplicateIdGuard(
            node.member, links, raft, peers, self.lifecycle, spawn=spawn, on_fatal=on_fatal
        )
        self.old_peers = OldPeerGuard(node, links, raft, spawn=spawn)
        self.resync = Resync(node, links, raft, restart=runtime.restart, on_fatal=on_fatal)
        self.registration = Registration(
            node,
            links,
            raft,
            peers,
            spawn=spawn,
            synchronize_clock=self._events.synchronize_clock,
            on_registered=self._events.on_registered,
            on_stale=self._events.on_stale_directory,
            is_stale=lambda: bool(self.resync.reason),
            on_fatal=on_fatal,
        )

    def _build_replication(self, data: LocalData, runtime: NodeRuntime) -> None:
        """Create the components that copy and move data. A node without a log has only some."""
        node, links, raft, log = self.node, self.links, self.raft, self.log
        self.replication: Replication | None = None
        self.balancing: Balancing | None = None
        self.monitor = PeerMonitor(
            links,
            state=lambda: raft.state,
            load=lambda: add_cluster_health(runtime.load(), links, self.replication, log),
            now_ns=runtime.node_clock.reported_ns,
            rng=self.rng,
            on_update=self._events.on_loads,
        )
        self.tiering = TieringRpc(
            node.node_id,
            links,
            lambda: raft.state,
            data.cloud,
            has_disk=log is not None and not log.is_volatile,
            has_booted=self.is_registered,
        )
        self.copies = SlotCopies(
            node.node_id,
            links,
            lambda: raft.state,
            log,
            has_booted=self.is_registered,
            is_sound=lambda: log is not None and not (log.is_corrupt or log.is_lost),
            installing=lambda: (
                () if self.replication is None else self.replication.replicator.snapshots.incomplete
            ),
        )
        if log is None:
            return
        self.replication = Replication(
            node.node_id,
            log,
            links,
            now_ns=runtime.node_clock.now_ns,
            routes=self.router,
            propose_command=raft.propose,
            spawn=runtime.spawn,
            transfer_raft_leadership=self._transfer_raft_leadership,
            spreads_leaders=node.spreads_leaders,
        )
        self.replication.log_repair.restart = runtime.restart
        self.copies.pause_repairs = self.replication.replicator.snapshots.sources.pause_repairs
        self.balancing = Balancing(
            self.replication,
            loads=self._active_rates,
            table=lambda: raft.state.table,
            clock=runtime.clock,
        )

    def _build_request_handlers(self, data: LocalData, runtime: NodeRuntime) -> None:
        """Create the handlers of admin requests and of joining nodes."""
        node, links, raft, monitor = self.node, self.links, self.raft, self.monitor
        self.drainer = Drainer(node.node_id, links, raft, self.quorum, self.replication)
        self.admin = Admin(
            links,
            raft,
            data,
            monitor=monitor,
            drainer=self.drainer,
            balancing=self.balancing,
            remover=Remover(
                node.member,
                links,
                raft,
                self.log,
                copies=self.copies,
                is_removed=self.registration.is_removed,
            ),
            finalizer=Finalizer(
                node, links, raft, monitor=monitor, is_registered=self.is_registered
            ),
        )
        joins = JoinHandler(
            node,
            links,
            raft,
            self.peers,
            self.lifecycle,
            discovery=self.discovery,
            split_brain=self.split_brain,
            monitor=monitor,
            data=data,
            clock=runtime.node_clock,
        )
        links.on_request(Channel.JOIN, joins.handle)

    def is_registered(self) -> bool:
        """Return True once the cluster knows this run of the node."""
        return self.registration.is_registered

    def is_standalone(self) -> bool:
        """Return True if this node is the only member and its log has never been replicated.

        A sole member with a replicated log does not count: its peers were removed on purpose.
        """
        is_alone = self.lifecycle.is_serving and self.raft.is_sole_member
        return is_alone and not (self.log and self.log.is_replica)

    def _active_rates(self) -> Mapping[str, Rates]:
        """Return the message rates of the members that can lead slots and are not draining."""
        members = self.raft.state.members
        return {
            node_id: rates
            for node_id, rates in self.monitor.eligible_rates().items()
            if node_id in members and members[node_id].state == "active"
        }

    def _transfer_raft_leadership(self, node_id: str) -> None:
        if self.raft.is_open:
            self.quorum.expect_transfer()
            self.raft.control.request_transfer(node_id)
