"""A network of gossiping nodes in one thread, on a virtual clock, from a seed.

In: a seed and faults. Out: what each node believed, and when. Every datagram goes through its bytes. The same seed gives
the same run, to the last byte.
"""

import heapq
import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

import xxhash

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip import LAN, Address, Member, Pace, State, Swim
from sprawl.cluster.gossip.messages import SEAL_BYTES, Report, decoded, encoded
from sprawl.limits import GOSSIP_DATAGRAM_BYTES_MAX

MS = 1_000_000


@dataclass
class Node:
    """One node; ``inbox`` is what waits while it does not run."""

    swim: Swim
    address: Address
    is_up: bool = True
    wakes_ns: Callable[[], int] | None = None
    next_wake_ns: int = 0
    due_ns: int | None = None
    """When its timer ends, while one runs."""
    inbox: list[tuple[bytes, str, Address]] = field(default_factory=list)
    seen: list[tuple[int, str, State]] = field(default_factory=list)
    """Every change that it told its host: when, who, what."""

    def states(self) -> dict[str, State]:
        return {member.node_id: member.state for member in self.swim.members()}


class Network:
    """``loss`` and ``duplicates`` are shares of datagrams; each one takes ``delay_ms``, at random."""

    def __init__(
        self,
        seed: int,
        *,
        loss: float = 0.0,
        duplicates: float = 0.0,
        delay_ms: tuple[float, float] = (0.1, 2.0),
        pace: Pace = LAN,
    ) -> None:
        self.now_ns = SECOND_NS
        self.nodes: dict[str, Node] = {}
        self.loss, self.duplicates, self.delay_ms = loss, duplicates, delay_ms
        self.blocked: dict[tuple[str, str], None] = {}
        """Pairs (from, to) between which nothing arrives."""
        self.datagrams_count = self.bytes_count = self.changes_count = 0
        self._rng = Random(seed)
        self._pace = pace
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._trace = xxhash.xxh3_128()

    @property
    def trace(self) -> str:
        """Tells two runs apart."""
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
        """Starts a node, anew if it ran before; it knows nothing then."""
        number = list(self.nodes).index(name) if name in self.nodes else len(self.nodes)
        address = (f"10.0.{number // 250}.{number % 250 + 1}", port)
        swim = Swim(
            Member(name, 0, "alive", address, meta),
            cluster_id=cluster_id,
            seeds=[self.nodes[seed].address for seed in seeds],
            pace=self._pace,
            rng=Random(self._rng.getrandbits(64)),
            now_ns=self.now_ns,
        )
        if name in self.nodes:
            self.nodes[name].is_up = False
        node = self.nodes[name] = Node(swim, address)
        self._perform(name, node)
        return node

    def form(self, count: int) -> list[str]:
        """Starts ``count`` nodes that have the first for their seed, and waits until all know all."""
        names = [f"n{number}" for number in range(count)]
        for name in names:
            self.start(name, names[:1] if self.nodes else ())
        assert self.run_until(lambda: self.agree(names), 60) is not None
        return names

    def kill(self, name: str) -> None:
        self.nodes[name].is_up = False

    def report(self, name: str, number: int, body: bytes, boot_counter: int = 1) -> None:
        self.nodes[name].swim.report(Report(name, boot_counter, number, body))
        self._perform(name, self.nodes[name])

    def slow(self, name: str, late_ms: tuple[float, float]) -> None:
        """From now on the node runs for a moment, then stands still for so long."""
        node = self.nodes[name]
        node.wakes_ns = lambda: int(self._rng.uniform(*late_ms) * MS)
        self._sleep(name, node)

    def part(self, *groups: Iterable[str]) -> None:
        """Nothing gets from one of the groups to another."""
        sides = [list(group) for group in groups]
        for one, other in itertools.permutations(sides, 2):
            self.blocked.update(dict.fromkeys(itertools.product(one, other)))

    def heal(self) -> None:
        self.blocked.clear()

    def agree(self, names: Iterable[str], state: State = "alive") -> bool:
        """Whether each of them has each of them in ``state``."""
        names = list(names)
        found = [self.nodes[name].states() for name in names]
        return all(states.get(name) == state for states in found for name in names)

    def run(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def run_until(self, is_met: Callable[[], bool], seconds: float) -> float | None:
        """Seconds until the condition held; None when it never did. It is about what nodes see of others."""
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
        """Who saw whom in ``state``."""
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
            assert node.swim.deadline_ns > self.now_ns, "what is due is done"
            self._perform(name, node)

    def _sleep(self, name: str, node: Node) -> None:
        assert node.wakes_ns is not None
        node.next_wake_ns = self.now_ns + node.wakes_ns()
        self._at(node.next_wake_ns, lambda: self._wake(name, node))

    def _wake(self, name: str, node: Node) -> None:
        """As uvloop does after a pause: first what is due, then what has arrived."""
        if node.swim.deadline_ns <= self.now_ns:
            self._tick(name, node)
        inbox, node.inbox = node.inbox, []
        for body, sender, source in inbox:
            self._arrive(sender, source, name, body)
        self._at(self.now_ns + 10 * MS, lambda: self._sleep(name, node))
