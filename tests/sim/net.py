"""The network of a simulated cluster: datagrams as gossip's own simulation carries them, and links between nodes.

In: who is there, who is cut off. Out: messages, in order within a channel of a connection; word of links that come and go, to each
side when it finds out. Invariant: of two connections nothing is taken for granted: what the older one carried is lost. Randomness
from one generator. The product's links are tested on their own (tests/unit/cluster/links).
"""

import struct
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, Protocol

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip import GossipTiming
from sprawl.cluster.links import Channel
from tests.unit.cluster.gossip.network import MS, Network
from tests.unit.cluster.gossip.network import Node as Gossiper

# A link is given up when nothing came for so long.
SILENT_NS: Final = 3 * SECOND_NS
# When, and on which channel.
_ARRIVAL: Final = struct.Struct("<QB")


class Side(Protocol):
    """A node, as the network knows it."""

    name: str
    links: dict[str, "Link"]
    stands_until_ns: int

    def hear(self, peer: str, channel: Channel, body: bytes) -> None:
        """A message of a peer."""

    def up(self, peer: str, link: "Link") -> None:
        """There is a link."""

    def down(self, peer: str) -> None:
        """There is none any more."""

    def vacant(self, peer: str) -> None:
        """Nobody listens there."""

    def heard_of(self) -> None:
        """Gossip believes something else of somebody."""


class Link:
    """One connection."""

    __slots__ = ("held", "is_over", "last_ns", "names")

    def __init__(self, names: tuple[str, str]) -> None:
        self.names = names
        self.is_over = False
        self.last_ns: dict[tuple[str, Channel], int] = {}
        self.held: list[tuple[str, str, Channel, bytes]] = []
        """What cannot arrive while its receiver cannot be reached."""


class Net(Network):
    """Nodes come by ``join`` and go by ``part_with``; what happens to them goes through ``at``."""

    def __init__(self, rng: Random, folder: Path, timing: GossipTiming) -> None:
        super().__init__(rng.getrandbits(64), timing=timing)
        self.rng: Final = rng
        self.folder: Final = folder
        self.sides: dict[str, Side] = {}
        self.events_count = 0
        self._dialing: set[tuple[str, str]] = set()
        self._off: set[str] = set()
        """Machines without power."""

    # --- Time. ---

    def at(self, side: Side, delay_ns: int, call: Callable[..., None], *given: object) -> None:
        """Something happens to a node, unless its process has ended by then."""
        self._at(self.now_ns + delay_ns, partial(self._happen, side, call, given))

    def _happen(self, side: Side, call: Callable[..., None], given: tuple[object, ...]) -> None:
        if self.sides.get(side.name) is not side:
            return
        if self.now_ns < side.stands_until_ns:
            self._at(side.stands_until_ns, partial(self._happen, side, call, given))
            return
        call(*given)

    # --- Nodes. ---

    def join(self, side: Side) -> None:
        """A process has started."""
        self.sides[side.name] = side
        self._off.discard(side.name)
        for other in self.sides:
            self._dial_soon(side.name, other)

    def say_farewell(self, name: str) -> None:
        """Tells others by gossip that a node goes."""
        node = self.nodes[name]
        node.swim.leave()
        self._perform(name, node)

    def say_of(self, name: str, meta: bytes) -> None:
        """A node tells others by gossip something else of itself."""
        node = self.nodes[name]
        node.swim.set_meta(meta)
        self._perform(name, node)

    def part_with(self, side: Side, *, has_power: bool) -> None:
        """Its process has ended; the others notice at once where the machine can say so."""
        del self.sides[side.name]
        self.kill(side.name)
        if not has_power:
            self._off.add(side.name)
        for peer, link in list(side.links.items()):
            delay_ns = MS if has_power and self._reaches(side.name, peer) else self._silence_ns()
            self._at(self.now_ns + delay_ns, partial(self.end, link))

    def stand_still(self, side: Side, seconds: float) -> None:
        """A process does nothing for a while; what comes waits."""
        until_ns = side.stands_until_ns = self.now_ns + round(seconds * SECOND_NS)
        gossiper = self.nodes[side.name]
        gossiper.next_wake_ns = until_ns
        self._at(until_ns, partial(self._go_on, side.name, gossiper))
        for link in side.links.values():
            self._at(self.now_ns + self._silence_ns(), partial(self._end_silent, link))

    def _go_on(self, name: str, node: Gossiper) -> None:
        """As an event loop does: first what is due, then what has arrived."""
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
            self.at(self.sides[name], 0, self.sides[name].heard_of)

    # --- Who reaches whom. ---

    def block(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Nothing gets from the one to the other; their links end when that was so for a while."""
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
        if self._stands(one, other) or not self._reaches(one, other):
            self.end(link)

    def _stands(self, *names: str) -> bool:
        """Whether one of them stands still."""
        there = (self.sides[name] for name in names if name in self.sides)
        return any(self.now_ns < side.stands_until_ns for side in there)

    # --- Links. ---

    def end(self, link: Link) -> None:
        """A connection is over; each side finds out."""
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
            # Its machine says that nobody listens; a restart dials anew.
            if gone not in self._off and self._reaches(*pair):
                self.at(there, 0, there.vacant, gone)
            else:
                self._dial_soon(*pair)
            return
        known = one.links.get(other.name), other.links.get(one.name)
        if known != (None, None) or not self._reaches(*pair) or self._stands(*pair):
            if known[0] is not known[1] or known[0] is None:
                self._dial_soon(*pair)
            return
        link = Link(pair)
        one.links[other.name] = other.links[one.name] = link
        self.at(one, 0, one.up, other.name, link)
        self.at(other, 0, other.up, one.name, link)

    def carry(self, link: Link, sender: str, receiver: str, channel: Channel, body: bytes) -> None:
        """A message is on its way; it arrives behind those before it of its channel, or never."""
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
        if self.now_ns < side.stands_until_ns:
            self._at(
                side.stands_until_ns,
                partial(self._deliver, link, sender, receiver, channel, body),
            )
            return
        self._trace.update(_ARRIVAL.pack(self.now_ns, channel) + receiver.encode() + body)
        side.hear(sender, channel, body)
