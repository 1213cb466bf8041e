"""Build a node's cluster components, start and stop them, and pass events between them.

The engine routes only by committed slot tables, and has no routes until the node has a cluster.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Final

from msgspec import structs

from sprawl.cluster.addresses import Address, format_address
from sprawl.cluster.alone import mark_alone
from sprawl.cluster.backup_rpc import BackupRpc
from sprawl.cluster.balance import Balancing
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.expected_member import clear_expectation
from sprawl.cluster.forward import Forwarding
from sprawl.cluster.gossip import Gossip
from sprawl.cluster.gossip import Member as GossipMember
from sprawl.cluster.links import Identity, LinkEvents, Links, PeerTrust
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.membership.admin.drain import Drainer
from sprawl.cluster.membership.admin.finalization import Finalizer
from sprawl.cluster.membership.admin.operations import Admin
from sprawl.cluster.membership.admin.removal import Remover
from sprawl.cluster.membership.interfaces import Listener, LocalData, NodeRuntime
from sprawl.cluster.membership.joining.discovery import Discovery
from sprawl.cluster.membership.joining.duplicate_id import DuplicateIdGuard
from sprawl.cluster.membership.joining.join_handler import JoinHandler
from sprawl.cluster.membership.joining.old_peers import OldPeerGuard
from sprawl.cluster.membership.joining.readiness import wait_for_replicas
from sprawl.cluster.membership.joining.registration import Registration
from sprawl.cluster.membership.joining.resync import Resync
from sprawl.cluster.membership.joining.seed_probe import SeedProber
from sprawl.cluster.membership.joining.split_brain import SplitBrainGuard
from sprawl.cluster.membership.local_node import Lifecycle, LocalNode
from sprawl.cluster.membership.peer_clocks import cluster_offset_s
from sprawl.cluster.membership.peer_monitor import PeerMonitor
from sprawl.cluster.membership.peers import Peers
from sprawl.cluster.membership.quorum import missing_voters
from sprawl.cluster.membership.quorum_gate import QuorumGate
from sprawl.cluster.membership.raft_group import RaftGroup, no_cluster_error
from sprawl.cluster.membership.read_barrier import ReadBarrier
from sprawl.cluster.membership.router import Router
from sprawl.cluster.rates import Rates
from sprawl.cluster.replication import Replication
from sprawl.cluster.slot_copies import SlotCopies
from sprawl.cluster.surplus import SurplusSlots
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.cluster.view import ClusterView
from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.common.model import short_id
from sprawl.errors import NotAvailable
from sprawl.limits import GOSSIP_SEEDS_MAX
from sprawl.rpc.channels import Channel
from sprawl.security import KeyRing

_GOSSIP_LEAVE_TIMEOUT_S: Final = 0.3


class Cluster:
    """This node's participation in a cluster. Create it on the event loop; start and stop it once.

    ``sockets`` are the bound TCP and UDP sockets of the cluster port.
    """

    def __init__(
        self,
        node: LocalNode,
        sockets: Sequence[socket.socket],
        trust: PeerTrust,
        data: LocalData,
        runtime: NodeRuntime,
        listener: Listener,
    ) -> None:
        self._node: Final = node
        self._sockets: Final = sockets
        self._trust = trust
        self._clock: Final = runtime.clock
        self._node_clock: Final = runtime.node_clock
        self._spawn: Final = runtime.spawn
        self._on_view: Final = runtime.publish_view
        self._on_fatal: Final = runtime.fail
        self._log: Final = data.log
        self._replicas: Final = data.engine.replicas
        self._rng: Final = Random(os.urandom(32))  # noqa: S311 # for jitter and command ids
        self._lifecycle: Final = Lifecycle()
        # Nodes that must become replicas before this node first reports ready.
        self._pending_replicas: set[str] = set()
        # Runs the registration or, with a stale data directory, the resync.
        self._membership_task: asyncio.Task[None] | None = None

        # Each step uses only the components of earlier steps. Events that travel the other way go
        # through the methods under "Events" and "Callbacks", which run only after `start`.
        self._build_transport(data, runtime, listener)
        self._build_joining(data, runtime)
        self._build_replication(data, runtime)
        self._build_request_handlers(data)

    async def start(self) -> None:
        """Resume, join or bootstrap a cluster, and wait until this node is one of its members.

        There is no deadline. Raises StartError if the node cannot join or its files are unusable.
        """
        node, raft = self._node, self._raft
        await self._links.start([s for s in self._sockets if s.type == socket.SOCK_STREAM])
        if node.is_contacted:
            await self._split_brain.check_callers()
        is_new = not node.raft_directory.exists() or bool(node.boots.replaces)
        if is_new:
            # The cluster that this node creates or joins will know it by this boot.
            node.boots.record_announcement()
        else:
            await raft.open()
            is_new = await raft.discard_if_renamed()
        if node.seeds and (is_new or raft.is_sole_member):
            has_joined, self._pending_replicas = await self._discovery.run()
            is_new = is_new or has_joined
        elif is_new:
            await raft.open()
        if node.seeds:
            clear_expectation(node.directory)
        if raft.is_sole_member:
            await self._node_clock.synchronize()
        is_replica = self._log is not None and self._log.is_replica
        self._registration.begin(is_new=is_new, is_replica=is_replica)
        self._begin_serving()
        self._start_tasks()
        await self._registration.wait_until_member()

    async def leave(self) -> None:
        """Transfer leadership ahead of a graceful shutdown; the node keeps forwarding requests."""
        if self._raft.is_open and not self._resync.reason:
            await self._drainer.prepare_shutdown()

    async def stop(self, *, leaves: bool) -> None:
        """Stop Raft, gossip and links. With ``leaves``, notify peers so they fail over at once."""
        self._lifecycle.is_serving = False
        self._quorum.cancel_timer()
        if self._membership_task is not None:
            # The task must not propose to a stopped Raft group.
            self._membership_task.cancel()
            await asyncio.wait({self._membership_task})
        if self._raft.is_open:
            await self._raft.control.stop()
        if (gossip := self._peers.gossip) is not None:
            if leaves and len(gossip.members()) > 1:
                await gossip.leave(_GOSSIP_LEAVE_TIMEOUT_S)
            gossip.stop()
        await self._links.stop()

    def use_ring(self, ring: KeyRing) -> None:
        """Use new cluster secrets for gossip and links."""
        self._trust = replace(self._trust, ring=ring)
        self._links.use_ring(ring)
        if self._peers.gossip is not None:
            self._peers.gossip.set_keys(ring)

    def shared_keys(self, purpose: bytes) -> list[bytes]:
        """Derive keys from the cluster secrets and Raft's signing keys. The first one signs."""
        stored = reversed(self._raft.state.keys)
        return [key for each in stored for key in self._trust.ring.derive(purpose, each.secret)]

    def report(self, rates: Rates) -> None:
        """Record this node's message rates for leader balancing. Storage nodes gossip them."""
        self._monitor.report_rates(rates)

    def on_routes_changed(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after each change of the slot table that the engine routes by."""
        self._router.on_change = callback

    def reports(self) -> Reports:
        """Return the members' most recent load reports without contacting them."""
        return self._monitor.latest()

    async def spread_leaders(self, slots: Sequence[int], unused: Collection[int]) -> None:
        """Even out the leaders of a topic's ``slots`` by moving ``unused`` ones. Best effort."""
        if self._replication is not None:
            await self._replication.leader_spread.spread(slots, unused)

    async def propagate_metadata(self, *, includes_followers: bool = False) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes."""
        if self._replication is not None:
            await self._replication.propagate_metadata(includes_followers=includes_followers)

    def caught_up_followers(self) -> Mapping[str, int]:
        """Return the native peer number of each follower that keeps up with this node."""
        return {} if self._replication is None else self._replication.lag.caught_up_peers()

    def follower_lags(self) -> Mapping[str, int]:
        """Return the number of this node's log entries that each connected follower lacks."""
        return {} if self._replication is None else self._replication.lag.entries_behind()

    def snapshot_bytes(self) -> tuple[int, int]:
        """Return the received and the estimated total bytes of the snapshots in progress."""
        return (0, 0) if self._replication is None else self._replication.snapshot_progress[1:]

    def blocked_slots_count(self) -> int:
        """Return the number of slots whose election waits for this node's corrupt log."""
        return 0 if self._replication is None else len(self._replication.log_repair.blocked_slots())

    async def accept_data_loss(self) -> set[int]:
        """Let the slots that wait for corrupt logs elect a leader, and return them."""
        if self._replication is None:
            raise NotAvailable("this node stores no slots: send the request to a storage node")
        return await self._replication.log_repair.accept_loss()

    def lagging_followers(self) -> tuple[str, ...]:
        """Return the followers that stay far behind this node."""
        return () if self._replication is None else self._replication.lag.far_behind()

    @property
    def links(self) -> Links:
        """The connections to the other nodes."""
        return self._links

    @property
    def traffic_bytes(self) -> int:
        """Total bytes sent and received on links since startup."""
        return self._links.traffic_bytes

    @property
    def missing_quorum(self) -> str | None:
        """Why publishes are rejected for lack of a quorum, or None while they are accepted."""
        return self._quorum.reason

    @property
    def not_ready_reason(self) -> str:
        """Why this node has not joined yet, or which voters are missing; otherwise empty."""
        if not self._lifecycle.has_served.is_set():
            return str(self._discovery.errors)
        if reason := self._resync.reason or self._duplicate_id.reason:
            return reason
        missing = missing_voters(self._raft.state, self._links.node_ids)
        rejections = self._links.rejections if missing else {}
        causes = [f"no link to node {short_id(name)}: {why}" for name, why in rejections.items()]
        return missing and "; ".join((f"missing: {missing}", *causes))

    def backup_rpc(self, serve: Callable[[bytes], Awaitable[bytes]]) -> BackupRpc:
        """Pass the backup steps of peers to ``serve``, and return the relay for this node's."""
        return BackupRpc(self._links, lambda: self._raft.state, serve)

    @property
    def tiering(self) -> TieringRpc:
        """The cloud tier's access to peers. Raises Unavailable until the node has a cluster."""
        if not self._lifecycle.has_served.is_set():
            raise no_cluster_error()
        return self._tiering

    # --- Construction ---

    def _build_transport(self, data: LocalData, runtime: NodeRuntime, listener: Listener) -> None:
        """Create the links, the Raft group and the routing of requests."""
        node = self._node
        self._links = Links(
            Identity(node.node_id, node.boot_count, (node.host, node.port)),
            self._trust,
            LinkEvents(
                on_up=self._on_link_up,
                on_down=self._on_link_down,
                on_credit=self._on_link_credit,
                on_not_listening=lambda _: self._reapply_raft_state(),
                on_id_conflict=self._on_id_conflict,
                on_foreign_dial=self._on_foreign_dial,
                on_heartbeat=self._on_heartbeat,
                on_overdue=self._update_raft_liveness,
                on_unresponsive=self._reapply_raft_state,
                on_suspect=self._on_suspect,
            ),
            spawn=self._spawn,
            rng=self._rng,
            is_removed=self._is_removed,
            accepts_old_peer=self._accepts_old_peer,
        )
        links = self._links
        self._peers = Peers(node.node_id, links)
        self._raft = RaftGroup(
            node,
            links,
            self._log,
            clock=self._clock,
            rng=self._rng,
            now_ns=runtime.node_clock.now_ns,
            on_change=self._apply_state,
            on_fatal=self._on_fatal,
        )
        self.read_barrier = ReadBarrier(self._raft)
        self._forwarding = Forwarding(
            node.node_id,
            lambda node_id, body: links.send(node_id, Channel.FORWARD, body),
            listener.factory,
            hurry=links.flush,
            table_epoch=self._table_epoch,
        )
        self._router = Router(data.engine, self._forwarding, links, self._raft, self._peers)
        listener.use_forwarder(self._forwarding.open)
        links.on_message(Channel.RAFT, self._on_raft_message)
        links.on_message(Channel.FORWARD, self._forwarding.receive)

    def _build_joining(self, data: LocalData, runtime: NodeRuntime) -> None:
        """Create the components that find a cluster, register with it and check identities."""
        node, links, raft, peers = self._node, self._links, self._raft, self._peers
        spawn, on_fatal = self._spawn, self._on_fatal
        self._discovery = Discovery(
            node,
            links,
            raft,
            self._log,
            clock=self._clock,
            node_clock=self._node_clock,
            spawn=spawn,
            describe_data=data.describe,
        )
        self._quorum = QuorumGate(
            data.engine,
            links,
            raft,
            self._router,
            self._log,
            formation=self._discovery.formation,
            clock=self._node_clock,
            is_registered=self._is_registered,
        )
        self._split_brain = SplitBrainGuard(
            node,
            links,
            raft,
            self._discovery,
            spawn=spawn,
            is_standalone=self._is_standalone,
            describe_data=data.describe,
            on_fatal=on_fatal,
        )
        self._duplicate_id = DuplicateIdGuard(
            node.member, links, raft, peers, self._lifecycle, spawn=spawn, on_fatal=on_fatal
        )
        self._old_peers = OldPeerGuard(node, links, raft, spawn=spawn)
        self._resync = Resync(node, links, raft, restart=runtime.restart, on_fatal=on_fatal)
        self._registration = Registration(
            node,
            links,
            raft,
            peers,
            spawn=spawn,
            synchronize_clock=self._synchronize_clock,
            on_registered=self._on_registered,
            on_stale=self._on_stale_directory,
            is_stale=lambda: bool(self._resync.reason),
            on_fatal=on_fatal,
        )

    def _build_replication(self, data: LocalData, runtime: NodeRuntime) -> None:
        """Create the components that copy and move data. A node without a log has only some."""
        node, links, raft, log = self._node, self._links, self._raft, self._log
        self._replication: Replication | None = None
        self._balancing: Balancing | None = None
        self._monitor = PeerMonitor(
            links,
            state=lambda: raft.state,
            load=lambda: self._with_health(runtime.load()),
            now_ns=runtime.node_clock.reported_ns,
            rng=self._rng,
            on_update=self._on_loads,
        )
        self.has_clock_fault = self._monitor.has_clock_fault
        self._tiering = TieringRpc(
            node.node_id,
            links,
            lambda: raft.state,
            data.cloud,
            has_disk=log is not None and not log.is_volatile,
            has_booted=self._is_registered,
        )
        self._copies = SlotCopies(
            node.node_id,
            links,
            lambda: raft.state,
            log,
            has_booted=self._is_registered,
            is_sound=lambda: log is not None and not (log.is_corrupt or log.is_lost),
            installing=self._incomplete_slots,
        )
        if log is None:
            return
        self._replication = Replication(
            node.node_id,
            log,
            links,
            now_ns=runtime.node_clock.now_ns,
            routes=self._router,
            propose_command=raft.propose,
            spawn=self._spawn,
            transfer_raft_leadership=self._transfer_raft_leadership,
            spreads_leaders=node.spreads_leaders,
        )
        self._replication.log_repair.restart = runtime.restart
        self._copies.pause_repairs = self._replication.pause_repairs
        self._balancing = Balancing(
            self._replication,
            loads=self._active_rates,
            table=lambda: raft.state.table,
            clock=self._clock,
        )

    def _build_request_handlers(self, data: LocalData) -> None:
        """Create the handlers of admin requests and of joining nodes."""
        node, links, raft, monitor = self._node, self._links, self._raft, self._monitor
        self._drainer = Drainer(node.node_id, links, raft, self._quorum, self._replication)
        self.admin = Admin(
            links,
            raft,
            data,
            monitor=monitor,
            drainer=self._drainer,
            balancing=self._balancing,
            remover=Remover(
                node.member,
                links,
                raft,
                self._log,
                copies=self._copies,
                is_removed=self._registration.is_removed,
            ),
            finalizer=Finalizer(
                node, links, raft, monitor=monitor, is_registered=self._is_registered
            ),
        )
        joins = JoinHandler(
            node,
            links,
            raft,
            self._peers,
            self._lifecycle,
            discovery=self._discovery,
            split_brain=self._split_brain,
            monitor=monitor,
            data=data,
            clock=self._node_clock,
        )
        links.on_request(Channel.JOIN, joins.handle)

    # --- Startup ---

    def _new_gossip(self, cluster_id: str) -> Gossip:
        node = self._node
        return Gossip(
            [s for s in self._sockets if s.type == socket.SOCK_DGRAM],
            Identity(node.node_id, node.boot_count, (node.host, node.port), cluster_id),
            self._trust,
            clock=self._clock,
            rng=Random(self._rng.random()),  # noqa: S311
            spawn=self._spawn,
            on_change=self._on_gossip_change,
            links=self._links,
        )

    def _begin_serving(self) -> None:
        state, joined = self._raft.state, self._raft.load_join_response()
        cluster_id = state.cluster_id or (joined.cluster_id if joined else "")
        assert cluster_id, "a node that serves has a cluster"
        if self._raft.is_sole_member:
            mark_alone(self._node.directory)
        self._links.join(cluster_id)
        members = tuple(state.members.values()) or (joined.members if joined else ())
        gossip = self._new_gossip(cluster_id)
        self._peers.attach(gossip, members)
        self._lifecycle.is_serving = True
        self._lifecycle.has_served.set()
        node = self._node
        others = [format_address(m.host, m.port) for m in members if m.node_id != node.node_id]
        gossip.start(tuple(dict.fromkeys((*node.seeds, *others)))[:GOSSIP_SEEDS_MAX])
        self._apply_state(state)

    def _start_tasks(self) -> None:
        self._membership_task = self._spawn("cluster.register", self._registration.run())
        self._spawn("cluster.monitor", self._monitor.run())
        prober = SeedProber(
            self._node.member,
            self._links,
            self._node.raft_directory,
            lambda: self._lifecycle.is_serving and not self._is_standalone(),
        )
        for seed in self._node.seeds:
            self._spawn("cluster.seed_probe", prober.run(seed))
        if self._replication is not None:
            self._spawn("cluster.replicate", self._replication.run())
        if self._log is not None:
            self._spawn("cluster.rewrite_windows", self._log.rewrite_windows(self._copies))
            self._spawn("cluster.drop_surplus", SurplusSlots(self._copies, self._log).run())
        if self._balancing is not None:
            self._spawn("cluster.balance", self._balancing.run())
        if self._pending_replicas:
            self._spawn("cluster.readiness", self._wait_for_replicas())

    async def _wait_for_replicas(self) -> None:
        if (replication := self._replication) is not None:
            await wait_for_replicas(
                self._pending_replicas,
                lambda: self._raft.state,
                lambda: replication.deferred_node_ids,
            )
        self._pending_replicas = set()
        self._reapply_raft_state()

    # --- Callbacks for the components ---

    async def _synchronize_clock(self) -> bool:
        """Start node time from the members' clocks. Return False if too few of them respond."""
        if not self._node_clock.is_synchronized:
            loads = await self._monitor.poll()
            offsets_s = {name: load.clock_ahead_s for name, load in loads.items()}
            offset_s = cluster_offset_s(offsets_s, self._raft.state.voters)
            if offset_s is None:
                return False
            await self._node_clock.synchronize(offset_s)
            self._reapply_raft_state()
        return True

    def _with_health(self, load: Load) -> Load:
        return structs.replace(
            load,
            is_stuck=self._replication is not None and self._replication.is_stuck,
            mtu_failures=self._links.mtu_failures,
            has_stalled_commits=bool(self._replication and self._replication.has_stalled_commits),
            is_store_unreachable=self._log is not None and bool(self._log.bucket_failover_nodes),
        )

    def _on_loads(self, loads: Mapping[str, Load], has_stuck_changed: bool) -> None:
        if has_stuck_changed:
            self._reapply_raft_state()
        if self._replication is not None:
            self._replication.avoid_leaders(self._monitor.without_bucket)
        self._router.update_latencies(loads)

    def _table_epoch(self) -> int:
        return self._router.table_epoch

    def _incomplete_slots(self) -> Collection[int]:
        return () if self._replication is None else self._replication.incomplete_slots

    def _is_removed(self, node_id: str) -> bool:
        return self._peers.is_removed(node_id)

    def _accepts_old_peer(self, peer: Identity) -> bool:
        return self._old_peers.accepts(peer)

    def _is_registered(self) -> bool:
        return self._registration.is_registered

    def _is_standalone(self) -> bool:
        """Return True if this node is the only member and its log has never been replicated.

        A sole member with a replicated log does not count: its peers were removed on purpose.
        """
        is_alone = self._lifecycle.is_serving and self._raft.is_sole_member
        return is_alone and not (self._log and self._log.is_replica)

    def _active_rates(self) -> Mapping[str, Rates]:
        """Return the message rates of the members that can lead slots and are not draining."""
        members = self._raft.state.members
        return {
            node_id: rates
            for node_id, rates in self._monitor.eligible_rates().items()
            if node_id in members and members[node_id].state == "active"
        }

    def _transfer_raft_leadership(self, node_id: str) -> None:
        if self._raft.is_open:
            self._quorum.expect_transfer()
            self._raft.control.request_transfer(node_id)

    # --- Events ---

    def _on_link_up(self, peer: Identity) -> None:
        self._monitor.link_up(peer)
        self._duplicate_id.link_up()
        self._router.link_up(peer.node_id)
        self._registration.verify_peer(peer.node_id)
        if self._replication is not None:
            self._replication.peer_connected(peer.node_id)
        self._reapply_raft_state()

    def _on_link_down(self, node_id: str) -> None:
        self._monitor.link_down(node_id)
        self._router.link_down(node_id)
        self._registration.link_down(node_id)
        if self._replication is not None:
            self._replication.peer_disconnected(node_id)
        self._reapply_raft_state()

    def _on_link_credit(self, node_id: str) -> None:
        self._forwarding.credited(node_id)

    def _on_id_conflict(self, node_id: str, duration_s: float) -> None:
        self._duplicate_id.on_rejected(node_id, duration_s)

    def _on_foreign_dial(self, address: Address) -> None:
        self._split_brain.on_caller(address)

    def _on_suspect(self, node_id: str) -> None:
        self._peers.suspect(node_id)

    def _on_heartbeat(self, is_late: bool) -> None:
        self._raft.check_progress(is_late)

    def _on_raft_message(self, node_id: str, body: bytes) -> None:
        # A stale journal may lack votes and entries. Raft resends the messages dropped here.
        if self._registration.verify_peer(node_id) and self._raft.is_open:
            self._raft.control.receive(node_id, body)

    def _on_gossip_change(self, member: GossipMember) -> None:
        self._peers.on_gossip_change(member)
        self._reapply_raft_state()

    def _on_registered(self) -> None:
        self._split_brain.check_seeds()
        if self._replication is not None:
            self._replication.metadata_caught_up()

    def _on_stale_directory(self, boot_count: int, members: Sequence[Member]) -> None:
        """Disconnect because the data directory is stale, and ask to rejoin with an empty one.

        ``boot_count`` identifies the later run of this node that used another directory.
        ``members`` are peers to ask, in addition to the seeds and the members in the local Raft
        state.
        """
        if not self._lifecycle.is_serving or self._membership_task is None:
            return
        self._resync.mark_stale(boot_count)
        seeds = [
            format_address(*self._peers.address(member))
            for member in (*members, *self._raft.state.members.values())
            if member.node_id != self._node.node_id
        ]
        self._publish_view(replace(self._raft.state, leader_id=None))
        self._lifecycle.is_serving = False
        self._peers.detach()
        self._membership_task.cancel()
        seeds += self._node.seeds
        self._membership_task = self._spawn("cluster.resync", self._resync.run(seeds))

    def _update_raft_liveness(self) -> None:
        self._raft.update_liveness(self._monitor.stuck)

    def _reapply_raft_state(self) -> None:
        self._apply_state(self._raft.state)

    def _apply_state(self, state: ClusterState) -> None:
        """Update every component after a change in the Raft state or in a peer's liveness."""
        self._update_raft_liveness()
        if not self._lifecycle.is_serving or not state.members:
            return
        peers, router = self._peers, self._router
        if not self._registration.catch_up(state):
            # Keep every link: the Raft leader may have left and rejoined in the replayed history.
            peers.add_members(state)
            return
        if self._is_registered() and (conflict := self._registration.id_conflict(state)):
            # Two nodes joined with the same id at once. This one has not been given a slot.
            self._on_fatal(conflict)
            return
        state = self._with_own_level(state)
        lowest = min(member.feature_level for member in state.members.values())
        self._replicas.common_feature_level = max(lowest, BASE_FEATURE_LEVEL)
        if self._replication is not None:
            router.table_epoch = state.table_epoch
            down = {name for name, status in peers.liveness().items() if status in ("dead", "left")}
            # A closed port reveals a killed process long before gossip does.
            down |= self._links.not_listening
            self._replication.update(state, down, peers.connectivity_reports(), self._monitor.stuck)
            router.update_relays()
        elif state.table is not None and state.table_epoch != router.table_epoch:
            router.table_epoch = state.table_epoch
            router.set_table(state.table)
        peers.set_members(state)
        self._quorum.update(state)
        router.update_read_routes()
        self._publish_view(state)

    def _with_own_level(self, state: ClusterState) -> ClusterState:
        """Give a sole member the level of its directory, which it may have finalized without Raft."""
        me, level = self._node.node_id, self._node.boots.feature_level
        if not self._raft.is_sole_member or state.members[me].feature_level >= level:
            return state
        return replace(state, members={me: structs.replace(state.members[me], feature_level=level)})

    def _publish_view(self, state: ClusterState) -> None:
        self._on_view(
            ClusterView(
                members=self._peers.member_views(state),
                leader_id=state.leader_id,
                cluster_id=state.cluster_id,
                term=state.term,
                table=state.table,
                slot_index=state.slot_index,
                placement=state.placement,
                assigned_broker_ids=state.broker_ids,
                leader_overrides=state.leader_overrides,
                pending_replicas=tuple(sorted(self._pending_replicas)),
            )
        )
