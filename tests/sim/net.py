"""The simulated network: gossip datagrams and connections between nodes.

Messages are ordered within one channel of a connection, and are lost when it closes. Each side
detects a closed connection at a different time. All randomness comes from the seed.
"""

import struct
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, Protocol

from sprawl.cluster.gossip import GossipTiming
from sprawl.rpc.channels import Channel
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.gossip_network import MS, Network
from tests.support.fakes.gossip_network import Node as Gossiper

# A connection times out after this much silence.
SILENT_NS: Final = 3 * SECOND_NS
# The arrival time and channel, for the trace hash.
_ARRIVAL: Final = struct.Struct("<QB")


class Side(Protocol):
    """The callbacks through which the network drives a node."""

    name: str
    links: dict[str, Link]
    paused_until_ns: int

    def handle_message(self, peer: str, channel: Channel, body: bytes) -> None:
        """Handle a peer's message."""

    def up(self, peer: str, link: Link) -> None:
        """Handle a new connection."""

    def down(self, peer: str) -> None:
        """Handle a closed connection."""

    def vacant(self, peer: str) -> None:
        """Handle a refused connection attempt, which shows that the peer's process is down."""

    def membership_changed(self) -> None:
        """Handle a change in the gossip membership."""


class Link:
    """One connection."""

    __slots__ = ("held", "is_over", "last_ns", "names")

    def __init__(self, names: tuple[str, str]) -> None:
        self.names = names
        self.is_over = False
        self.last_ns: dict[tuple[str, Channel], int] = {}
        self.held: list[tuple[str, str, Channel, bytes]] = []
        """Messages delayed by a partition."""


class Net(Network):
    """Connects the running nodes, and schedules their events with ``at``."""

    def __init__(self, rng: Random, folder: Path, timing: GossipTiming) -> None:
        super().__init__(rng.getrandbits(64), timing=timing)
        self.rng: Final = rng
        self.folder: Final = folder
        self.sides: dict[str, Side] = {}
        self.events_count = 0
        self.intercept: Callable[[Link, str, bytes], bool] | None = None
        """Receives each replication message with its sender, and returns True to drop it."""
        self._dialing: set[tuple[str, str]] = set()
        self._off: set[str] = set()
        """Machines without power."""

    # --- Time. ---

    def at(self, side: Side, delay_ns: int, call: Callable[..., None], *given: object) -> None:
        """Schedule a call on a node. It is dropped if the process exits first."""
        self._at(self.now_ns + delay_ns, partial(self._happen, side, call, given))

    def _happen(self, side: Side, call: Callable[..., None], given: tuple[object, ...]) -> None:
        if self.sides.get(side.name) is not side:
            return
        if self.now_ns < side.paused_until_ns:
            self._at(side.paused_until_ns, partial(self._happen, side, call, given))
            return
        call(*given)

    # --- Nodes. ---

    def join(self, side: Side) -> None:
        """Register a started process and connect it to the others."""
        self.sides[side.name] = side
        self._off.discard(side.name)
        for other in self.sides:
            self._dial_soon(side.name, other)

    def announce_leave(self, name: str) -> None:
        """Announce by gossip that a node is leaving."""
        node = self.nodes[name]
        node.swim.leave()
        self._perform(name, node)

    def gossip_meta(self, name: str, meta: bytes) -> None:
        """Set and gossip a node's metadata."""
        node = self.nodes[name]
        node.swim.set_meta(meta)
        self._perform(name, node)

    def remove_process(self, side: Side, *, has_power: bool) -> None:
        """Remove an exited process. Peers notice at once if its machine can reset connections."""
        del self.sides[side.name]
        self.kill(side.name)
        if not has_power:
            self._off.add(side.name)
        for peer, link in list(side.links.items()):
            delay_ns = MS if has_power and self._reaches(side.name, peer) else self._silence_ns()
            self._at(self.now_ns + delay_ns, partial(self.end, link))

    def pause_process(self, side: Side, seconds: float) -> None:
        """Pause a process, queueing its events and messages."""
        until_ns = side.paused_until_ns = self.now_ns + round(seconds * SECOND_NS)
        gossiper = self.nodes[side.name]
        gossiper.next_wake_ns = until_ns
        self._at(until_ns, partial(self._resume, side.name, gossiper))
        for link in side.links.values():
            self._at(self.now_ns + self._silence_ns(), partial(self._end_silent, link))

    def _resume(self, name: str, node: Gossiper) -> None:
        """Resume gossip in event loop order: timers first, then received datagrams."""
        if node is not self.nodes[name] or not node.is_up:
            return
        self._tick(name, node)
        inbox, node.inbox = node.inbox, []
        for body, sender, source in inbox:
            self._arrive(sender, source, name, body)

    def _perform(self, name: str, node: Gossiper) -> None:
        before = self.changes_count
        super()._perform(name, node)
        if self.changes_count != before and name in self.sides:
            self.at(self.sides[name], 0, self.sides[name].membership_changed)

    # --- Partitions ---

    def block(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Block traffic for (sender, receiver) pairs. Their connections eventually time out."""
        self.blocked.update(dict.fromkeys(pairs))
        for side in list(self.sides.values()):
            for link in side.links.values():
                self._at(self.now_ns + self._silence_ns(), partial(self._end_silent, link))

    def heal(self) -> None:
        super().heal()
        for side in list(self.sides.values()):
            for link in side.links.values():
                if link.held:
                    self._at(self.now_ns + MS, partial(self._release, link))

    def _release(self, link: Link) -> None:
        held, link.held = link.held, []
        for one in held:
            self._deliver(link, *one)

    def _reaches(self, one: str, other: str) -> bool:
        return (one, other) not in self.blocked and (other, one) not in self.blocked

    def _silence_ns(self) -> int:
        return int(self.rng.uniform(0.8, 1.2) * SILENT_NS)

    def _end_silent(self, link: Link) -> None:
        one, other = link.names
        if self._is_paused(one, other) or not self._reaches(one, other):
            self.end(link)

    def _is_paused(self, *names: str) -> bool:
        """Return whether any of these nodes is paused."""
        there = (self.sides[name] for name in names if name in self.sides)
        return any(self.now_ns < side.paused_until_ns for side in there)

    # --- Links. ---

    def end(self, link: Link) -> None:
        """Close a connection, and notify each side after a random delay."""
        if link.is_over:
            return
        link.is_over = True
        for name, peer in (link.names, link.names[::-1]):
            side = self.sides.get(name)
            if side is not None and side.links.get(peer) is link:
                self.at(side, self.rng.randrange(20 * MS), self._lose, side, peer, link)

    def _lose(self, side: Side, peer: str, link: Link) -> None:
        if side.links.get(peer) is link:
            del side.links[peer]
            side.down(peer)
            self._dial_soon(side.name, peer)

    def _dial_soon(self, one: str, other: str) -> None:
        pair = (one, other) if one < other else (other, one)
        if one != other and pair not in self._dialing:
            self._dialing.add(pair)
            self._at(self.now_ns + self.rng.randrange(50 * MS, 400 * MS), partial(self._dial, pair))

    def _dial(self, pair: tuple[str, str]) -> None:
        self._dialing.discard(pair)
        one, other = (self.sides.get(name) for name in pair)
        if one is None and other is None:
            return
        if one is None or other is None:
            there, gone = (other, pair[0]) if one is None else (one, pair[1])
            assert there is not None
            # The machine refuses the connection. The node dials again when it restarts.
            if gone not in self._off and self._reaches(*pair):
                self.at(there, 0, there.vacant, gone)
            else:
                self._dial_soon(*pair)
            return
        known = one.links.get(other.name), other.links.get(one.name)
        if known != (None, None) or not self._reaches(*pair) or self._is_paused(*pair):
            if known[0] is not known[1] or known[0] is None:
                self._dial_soon(*pair)
            return
        link = Link(pair)
        one.links[other.name] = other.links[one.name] = link
        self.at(one, 0, one.up, other.name, link)
        self.at(other, 0, other.up, one.name, link)

    def carry(self, link: Link, sender: str, receiver: str, channel: Channel, body: bytes) -> None:
        """Send a message with a random delay, preserving the order within its channel."""
        is_replication = channel in (Channel.REPLICATION, Channel.ACKS)
        if self.intercept and is_replication and self.intercept(link, sender, body):
            return
        way, (least_ms, most_ms) = (sender, channel), self.delay_ms
        due_ns = self.now_ns + int((least_ms + (most_ms - least_ms) * self.rng.random()) * MS)
        due_ns = link.last_ns[way] = max(due_ns, link.last_ns.get(way, 0))
        self._at(due_ns, partial(self._deliver, link, sender, receiver, channel, body))

    def _deliver(
        self, link: Link, sender: str, receiver: str, channel: Channel, body: bytes
    ) -> None:
        side = self.sides.get(receiver)
        if side is None or side.links.get(sender) is not link:
            return
        if (sender, receiver) in self.blocked or link.held:
            link.held.append((sender, receiver, channel, body))
            return
        if self.now_ns < side.paused_until_ns:
            self._at(
                side.paused_until_ns,
                partial(self._deliver, link, sender, receiver, channel, body),
            )
            return
        self._trace.update(_ARRIVAL.pack(self.now_ns, channel) + receiver.encode() + body)
        side.handle_message(sender, channel, body)
