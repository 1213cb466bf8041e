"""Start and stop this node's participation in a cluster."""

import asyncio
import socket
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final

from sprawl._hot.listener import Listener
from sprawl.cluster.addresses import format_address
from sprawl.cluster.alone import mark_alone
from sprawl.cluster.expected_member import clear_expectation
from sprawl.cluster.gossip import Gossip
from sprawl.cluster.links import Identity, PeerTrust
from sprawl.cluster.membership.components import Components
from sprawl.cluster.membership.events import EventRouter
from sprawl.cluster.membership.interfaces import LocalData, NodeRuntime
from sprawl.cluster.membership.joining.seed_probe import SeedProber
from sprawl.cluster.membership.local_node import LocalNode
from sprawl.cluster.membership.status import describe_missing_voters
from sprawl.cluster.surplus import SurplusSlots
from sprawl.limits import GOSSIP_SEEDS_MAX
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
        self._sockets: Final = sockets
        self._trust = trust
        self._runtime: Final = runtime
        self._events: Final = EventRouter(
            lambda events: Components(node, trust, data, runtime, listener, events=events),
            data,
            runtime,
        )
        self.parts: Final = self._events.parts

    async def start(self) -> None:
        """Resume, join or bootstrap a cluster, and wait until this node is one of its members.

        There is no deadline. Raises StartError if the node cannot join or its files are unusable.
        """
        parts = self.parts
        node, raft = parts.node, parts.raft
        await parts.links.start([s for s in self._sockets if s.type == socket.SOCK_STREAM])
        if node.is_contacted:
            await parts.split_brain.check_callers()
        is_new = not node.raft_directory.exists() or bool(node.boots.replaces)
        if is_new:
            # The cluster that this node creates or joins will know it by this boot.
            node.boots.record_announcement()
        else:
            await raft.open()
            is_new = await raft.discard_if_renamed()
        if node.seeds and (is_new or raft.is_sole_member):
            has_joined, self._events.pending_replicas = await parts.discovery.run()
            is_new = is_new or has_joined
        elif is_new:
            await raft.open()
        if node.seeds:
            clear_expectation(node.directory)
        if raft.is_sole_member:
            await self._runtime.node_clock.synchronize()
        is_replica = parts.log is not None and parts.log.is_replica
        parts.registration.begin(is_new=is_new, is_replica=is_replica)
        self._begin_serving()
        self._start_tasks()
        await parts.registration.wait_until_member()

    async def leave(self) -> None:
        """Transfer leadership ahead of a graceful shutdown; the node keeps forwarding requests."""
        parts = self.parts
        if parts.raft.is_open and not parts.resync.reason:
            await parts.drainer.prepare_shutdown()

    async def stop(self, *, leaves: bool) -> None:
        """Stop Raft, gossip and links. With ``leaves``, notify peers so they fail over at once."""
        parts = self.parts
        parts.lifecycle.is_serving = False
        parts.quorum.cancel_timer()
        if self._events.membership_task is not None:
            # The task must not propose to a stopped Raft group.
            self._events.membership_task.cancel()
            await asyncio.wait({self._events.membership_task})
        if parts.raft.is_open:
            await parts.raft.control.stop()
        if (gossip := parts.peers.gossip) is not None:
            if leaves and len(gossip.members()) > 1:
                await gossip.leave(_GOSSIP_LEAVE_TIMEOUT_S)
            gossip.stop()
        await parts.links.stop()

    def use_ring(self, ring: KeyRing) -> None:
        """Use new cluster secrets for gossip and links."""
        parts = self.parts
        self._trust = replace(self._trust, ring=ring)
        parts.links.credentials.use_ring(ring)
        if parts.peers.gossip is not None:
            parts.peers.gossip.set_keys(ring)

    def shared_keys(self, purpose: bytes) -> list[bytes]:
        """Derive keys from the cluster secrets and Raft's signing keys. The first one signs."""
        stored = reversed(self.parts.raft.state.keys)
        return [key for each in stored for key in self._trust.ring.derive(purpose, each.secret)]

    @property
    def traffic_bytes(self) -> int:
        """Total bytes sent and received on links since startup."""
        return self.parts.links.traffic.total_bytes

    @property
    def not_ready_reason(self) -> str:
        """Why this node has not joined yet, or which voters are missing; otherwise empty."""
        parts = self.parts
        if not parts.lifecycle.has_served.is_set():
            return str(parts.discovery.errors)
        reason = parts.resync.reason or parts.duplicate_id.reason
        return reason or describe_missing_voters(parts.raft.state, parts.links)

    def _new_gossip(self, cluster_id: str) -> Gossip:
        parts = self.parts
        node = parts.node
        return Gossip(
            [s for s in self._sockets if s.type == socket.SOCK_DGRAM],
            Identity(node.node_id, node.boot_count, (node.host, node.port), cluster_id),
            self._trust,
            clock=self._runtime.clock,
            rng=Random(parts.rng.random()),  # noqa: S311
            spawn=self._runtime.spawn,
            on_change=self._events.on_gossip_change,
            links=parts.links,
        )

    def _begin_serving(self) -> None:
        parts = self.parts
        state, joined = parts.raft.state, parts.raft.load_join_response()
        cluster_id = state.cluster_id or (joined.cluster_id if joined else "")
        assert cluster_id, "a node that serves has a cluster"
        if parts.raft.is_sole_member:
            mark_alone(parts.node.directory)
        parts.links.join(cluster_id)
        members = tuple(state.members.values()) or (joined.members if joined else ())
        gossip = self._new_gossip(cluster_id)
        parts.peers.attach(gossip, members)
        parts.lifecycle.is_serving = True
        parts.lifecycle.has_served.set()
        node = parts.node
        others = [format_address(m.host, m.port) for m in members if m.node_id != node.node_id]
        gossip.start(tuple(dict.fromkeys((*node.seeds, *others)))[:GOSSIP_SEEDS_MAX])
        self._events.apply_state(state)

    def _start_tasks(self) -> None:
        parts, spawn = self.parts, self._runtime.spawn
        self._events.membership_task = spawn("cluster.register", parts.registration.run())
        spawn("cluster.monitor", parts.monitor.run())
        prober = SeedProber(
            parts.node.member,
            parts.links,
            parts.node.raft_directory,
            lambda: parts.lifecycle.is_serving and not parts.is_standalone(),
        )
        for seed in parts.node.seeds:
            spawn("cluster.seed_probe", prober.run(seed))
        if parts.replication is not None:
            spawn("cluster.replicate", parts.replication.run())
        if parts.log is not None:
            spawn("cluster.rewrite_windows", parts.log.rewrite_windows(parts.copies))
            spawn("cluster.drop_surplus", SurplusSlots(parts.copies, parts.log).run())
        if parts.balancing is not None:
            spawn("cluster.balance", parts.balancing.run())
        if self._events.pending_replicas:
            spawn("cluster.readiness", self._events.wait_for_replicas())
