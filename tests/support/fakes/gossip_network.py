"""A deterministic, single-threaded simulation of gossiping nodes on a virtual clock.

Every datagram is encoded and decoded. The same seed reproduces a run byte for byte.
"""

import heapq
import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

import xxhash

from sprawl.cluster.gossip import LAN, Address, GossipTiming, Member, State, Swim
from sprawl.cluster.gossip.messages import SEAL_BYTES, decoded, encoded
from sprawl.limits import GOSSIP_DATAGRAM_BYTES_MAX
from sprawl.system.clock import SECOND_NS

MS = 1_000_000


@dataclass
class Node:
    """A simulated node. ``inbox`` buffers datagrams while it is stalled."""

    swim: Swim
    address: Address
    is_up: bool = True
    wakes_ns: Callable[[], int] | None = None
    next_wake_ns: int = 0
    due_ns: int | None = None
    """The deadline of its pending timer."""
    inbox: list[tuple[bytes, str, Address]] = field(default_factory=list)
    seen: list[tuple[int, str, State]] = field(default_factory=list)
    """Every membership change that it reported, as (time, node id, state)."""

    def states(self) -> dict[str, State]:
        return {member.node_id: member.state for member in self.swim.members()}


class Network:
    """A network with ``loss`` and ``duplicates`` probabilities and a uniform ``delay_ms`` range."""

    def __init__(
        self,
        seed: int,
        *,
        loss: float = 0.0,
        duplicates: float = 0.0,
        delay_ms: tuple[float, float] = (0.1, 2.0),
        timing: GossipTiming = LAN,
    ) -> None:
        self.now_ns = SECOND_NS
        self.nodes: dict[str, Node] = {}
        self.loss, self.duplicates, self.delay_ms = loss, duplicates, delay_ms
        self.blocked: dict[tuple[str, str], None] = {}
        """The (source, destination) pairs whose datagrams are dropped."""
        self.datagrams_count = self.bytes_count = self.changes_count = 0
        self._rng = Random(seed)
        self._timing = timing
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._trace = xxhash.xxh3_128()

    @property
    def trace(self) -> str:
        """A hash of all traffic so far."""
        return self._trace.hexdigest()

    def start(
        self,
        name: str,
        seeds: Iterable[str] = (),
        *,
        cluster_id: str = "",
        meta: bytes = b"",
        port: int = 7946,
    ) -> Node:
        """Start or restart a node with empty state."""
        number = list(self.nodes).index(name) if name in self.nodes else len(self.nodes)
        address = (f"10.0.{number // 250}.{number % 250 + 1}", port)
        swim = Swim(
            Member(name, 0, "alive", address, meta),
            cluster_id=cluster_id,
            seeds=[self.nodes[seed].address for seed in seeds],
            timing=self._timing,
            rng=Random(self._rng.getrandbits(64)),
            now_ns=self.now_ns,
        )
        if name in self.nodes:
            self.nodes[name].is_up = False
        node = self.nodes[name] = Node(swim, address)
        self._perform(name, node)
        return node

    def form(self, count: int) -> list[str]:
        """Start ``count`` nodes with the first as their seed, and run until they converge."""
        names = [f"n{number}" for number in range(count)]
        for name in names:
            self.start(name, names[:1] if self.nodes else ())
        assert self.run_until(lambda: self.agree(names), 60) is not None
        return names

    def kill(self, name: str) -> None:
        self.nodes[name].is_up = False

    def slow(self, name: str, late_ms: tuple[float, float]) -> None:
        """Make a node alternate between running briefly and stalling for ``late_ms``."""
        node = self.nodes[name]
        node.wakes_ns = lambda: int(self._rng.uniform(*late_ms) * MS)
        self._sleep(name, node)

    def part(self, *groups: Iterable[str]) -> None:
        """Drop all traffic between the groups."""
        sides = [list(group) for group in groups]
        for one, other in itertools.permutations(sides, 2):
            self.blocked.update(dict.fromkeys(itertools.product(one, other)))

    def heal(self) -> None:
        self.blocked.clear()

    def agree(self, names: Iterable[str], state: State = "alive") -> bool:
        """Return True if all named nodes see each other in ``state``."""
        names = list(names)
        found = [self.nodes[name].states() for name in names]
        return all(states.get(name) == state for states in found for name in names)

    def run(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def run_until(self, is_met: Callable[[], bool], seconds: float) -> float | None:
        """Run until a membership condition holds; return the elapsed seconds or None."""
        begin_ns = self.now_ns
        end_ns = begin_ns + int(seconds * SECOND_NS)
        looked = -1
        while looked == self.changes_count or not is_met():
            looked = self.changes_count
            if not self._events or self._events[0][0] > end_ns:
                self.now_ns = end_ns
                return None
            self.now_ns, _, event = heapq.heappop(self._events)
            event()
        return (self.now_ns - begin_ns) / SECOND_NS

    def changes(self, state: State) -> list[tuple[str, str]]:
        """Return an (observer, member) pair for each transition to ``state``."""
        return [
            (name, who)
            for name, node in self.nodes.items()
            for _, who, what in node.seen
            if what == state
        ]

    def _at(self, at_ns: int, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (at_ns, next(self._order), event))

    def _perform(self, name: str, node: Node) -> None:
        effects = node.swim.take()
        for address, datagram in effects.datagrams:
            body = encoded(datagram)
            assert len(body) + len(name) + SEAL_BYTES <= GOSSIP_DATAGRAM_BYTES_MAX
            self._trace.update(f"{self.now_ns} {name} {address}".encode() + body)
            self._carry(name, node.address, address, body)
        self.changes_count += len(effects.changes)
        for member in effects.changes:
            node.seen.append((self.now_ns, member.node_id, member.state))
        for member in effects.exchanges:
            node.swim.pull(member.address, self.now_ns)
        if effects.exchanges:
            self._perform(name, node)
            return
        due_ns = max(self.now_ns, node.swim.deadline_ns)
        if due_ns != node.due_ns:
            node.due_ns = due_ns
            self._at(due_ns, lambda: self._end_timer(name, node))

    def _end_timer(self, name: str, node: Node) -> None:
        if node.due_ns == self.now_ns:
            node.due_ns = None
            self._tick(name, node)

    def _carry(self, name: str, source: Address, address: Address, body: bytes) -> None:
        self.datagrams_count += 1
        self.bytes_count += len(body)
        target = next((n for n, node in self.nodes.items() if node.address == address), None)
        copies = 2 if self._rng.random() < self.duplicates else 1
        for _ in range(copies):
            is_lost = self._rng.random() < self.loss
            delay_ns = int(self._rng.uniform(*self.delay_ms) * MS)
            if target is not None and not is_lost and (name, target) not in self.blocked:
                self._at(self.now_ns + delay_ns, lambda: self._arrive(name, source, target, body))

    def _arrive(self, sender: str, source: Address, target: str, body: bytes) -> None:
        node = self.nodes[target]
        if not node.is_up:
            return
        if self.now_ns < node.next_wake_ns:
            node.inbox.append((body, sender, source))
            return
        datagram = decoded(sender, body)
        assert datagram is not None
        node.swim.receive(datagram, source, self.now_ns)
        self._perform(target, node)

    def _tick(self, name: str, node: Node) -> None:
        if node.is_up and self.now_ns >= node.next_wake_ns:
            node.swim.tick(self.now_ns)
            assert node.swim.deadline_ns > self.now_ns, "tick must run all expired timers"
            self._perform(name, node)

    def _sleep(self, name: str, node: Node) -> None:
        assert node.wakes_ns is not None
        node.next_wake_ns = self.now_ns + node.wakes_ns()
        self._at(node.next_wake_ns, lambda: self._wake(name, node))

    def _wake(self, name: str, node: Node) -> None:
        """Resume after a stall as uvloop does: timers first, then received datagrams."""
        if node.swim.deadline_ns <= self.now_ns:
            self._tick(name, node)
        inbox, node.inbox = node.inbox, []
        for body, sender, source in inbox:
            self._arrive(sender, source, name, body)
        self._at(self.now_ns + 10 * MS, lambda: self._sleep(name, node))
