"""Keep a link to every member, and derive each member's liveness from gossip and links."""

import logging
from collections.abc import Iterable
from typing import Final

from sprawl.cluster.addresses import Address
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.gossip import Gossip
from sprawl.cluster.gossip import Member as GossipMember
from sprawl.cluster.links import Links
from sprawl.cluster.replication.leadership.connectivity import decode_link_report
from sprawl.cluster.view import Liveness, MemberView
from sprawl.common.model import short_id
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.cluster")


class Peers:
    """The addresses and liveness of the cluster's members, as seen from node ``node_id``."""

    def __init__(self, node_id: str, links: Links) -> None:
        self._node_id: Final = node_id
        self._links: Final = links
        self._gossip: Gossip | None = None
        self._members: frozenset[str] = frozenset()
        self._removed: set[str] = set()
        # Members that gossip last reported as dead or left.
        self._down: Final[set[str]] = set()
        # For each member, the peers whose links its gossip record calls into question.
        self._suspects_by_member: Final[dict[str, frozenset[str]]] = {}

    @property
    def gossip(self) -> Gossip | None:
        """The gossip driver; None before ``attach`` and after ``detach``."""
        return self._gossip

    def attach(self, gossip: Gossip, members: Iterable[Member]) -> None:
        """Start using ``gossip`` for liveness, and dial the initial members."""
        self._gossip = gossip
        self._links.on_request(Channel.PUSH_PULL, gossip.handle_exchange)
        self._connect(members)

    def detach(self) -> None:
        """Stop gossip and close all links, so that peers treat this node as down."""
        gossip, self._gossip = self._gossip, None
        if gossip is not None:
            gossip.stop()
        self._links.join("")
        for node_id in self._members:
            self._links.forget(node_id)

    def add_members(self, state: ClusterState) -> None:
        """Dial the members in ``state`` without closing any link."""
        self._connect(state.members.values())
        self._members = self._members.union(state.members)

    def set_members(self, state: ClusterState) -> None:
        """Dial the members in ``state`` and close the links to removed nodes."""
        self._connect(state.members.values())
        # A removed Raft leader first transfers leadership, which may need its vote.
        members, before = state.voters.union(state.members), self._members
        self._members = members
        self._removed = self._removed.union(before, state.force_removed) - members
        for node_id in before - members:
            self._links.forget(node_id)
            self._down.discard(node_id)
            self._suspects_by_member.pop(node_id, None)

    def is_removed(self, node_id: str) -> bool:
        """Return True for a former member that was removed by force or during this run."""
        return node_id in self._removed

    def suspect(self, node_id: str) -> None:
        """Have gossip suspect a peer whose link is silent, so that all members check theirs."""
        if self._gossip is not None:
            self._gossip.accuse(node_id)

    def on_gossip_change(self, member: GossipMember) -> None:
        """Record and log a change in a member's gossip state."""
        self._update_suspects(member)
        name = short_id(member.node_id)
        if member.state == "dead":
            is_linked = member.node_id in self._links.node_ids
            problem = (
                "is connected but does not respond to gossip: allow UDP on the cluster port"
                if is_linked
                else "was declared dead"
            )
            _log.info("Node %s %s", name, problem)
            self._down.add(member.node_id)
        elif member.state == "left":
            self._down.add(member.node_id)
        elif member.state == "alive" and member.node_id in self._down:
            self._down.remove(member.node_id)
            _log.info("Node %s responds to gossip again", name)

    def liveness(self) -> dict[str, Liveness]:
        """Return each member's gossip state, except that a connected member is never dead."""
        known, linked = self._gossip_members(), self._links.node_ids
        # Gossip drops a dead node after a day, but it remains a member.
        forgotten = self._down.difference(linked, (m.node_id for m in known))
        return {
            **dict.fromkeys(forgotten, "dead"),
            **{
                m.node_id: "alive" if m.state == "dead" and m.node_id in linked else m.state
                for m in known
            },
        }

    def connectivity_reports(self) -> dict[str, frozenset[str] | None]:
        """Map each live node to the peers it reports having no link to; None without a report."""
        return {
            m.node_id: decode_link_report(m.meta)
            for m in self._gossip_members()
            if m.state == "alive"
        }

    def address(self, member: Member) -> Address:
        """Return the member's gossip address if it is alive, or else its registered address."""
        return self._live_addresses().get(member.node_id, (member.host, member.port))

    def is_alive_elsewhere(self, member: Member) -> bool:
        """Return True if gossip knows a live node with the member's id at another address."""
        return self.address(member) != (member.host, member.port)

    def member_views(self, state: ClusterState) -> tuple[MemberView, ...]:
        """Return the members in ``state`` with their current liveness, sorted by id."""
        liveness, reports = self.liveness(), self.connectivity_reports()
        linked = {self._node_id, *self._links.node_ids}
        return tuple(
            MemberView(
                node_id=node_id,
                host=member.host,
                port=member.port,
                http_port=member.http_port,
                boot_count=member.boot_count,
                is_voter=node_id in state.voters,
                state=member.state,
                zone=member.zone,
                host_label=member.host_label,
                process_group=member.process_group,
                is_decommissioned=node_id in state.decommissioned,
                feature_level=member.feature_level,
                liveness=liveness.get(node_id, "alive" if node_id in linked else "suspect"),
                unreachable=reports.get(node_id) or frozenset(),
            )
            for node_id, member in sorted(state.members.items())
        )

    def _update_suspects(self, member: GossipMember) -> None:
        """Have the links ping each peer that is not alive in gossip, or is reported unreachable."""
        by_member, suspects = self._suspects_by_member, frozenset({member.node_id})
        if member.state == "alive":
            unreachable = decode_link_report(member.meta) or frozenset()
            suspects = suspects if self._node_id in unreachable else unreachable
        if suspects:
            by_member[member.node_id] = suspects
        else:
            by_member.pop(member.node_id, None)
        self._links.set_suspected(frozenset[str]().union(*by_member.values()))

    def _gossip_members(self) -> tuple[GossipMember, ...]:
        return self._gossip.members() if self._gossip else ()

    def _live_addresses(self) -> dict[str, Address]:
        return {m.node_id: m.address for m in self._gossip_members() if m.state == "alive"}

    def _connect(self, members: Iterable[Member]) -> None:
        addresses = self._live_addresses()
        for member in members:
            if member.node_id != self._node_id:
                registered = member.host, member.port
                self._links.connect(member.node_id, addresses.get(member.node_id, registered))
