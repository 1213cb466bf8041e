"""A seeded test cluster of real logs and replicators, with a fake network, disks and Raft.

Syncs, messages and table updates are delayed at random, and connections drop.
Once everything is delivered, exactly one node must be the coordinator, and
it must have every acknowledged message exactly once.
"""

import itertools
from collections import deque
from collections.abc import Callable, Collection, Iterable
from random import Random

import orjson

from sprawl._native import Engine, Replicas, SlotTable, slot_of
from sprawl.cluster.control import levels
from sprawl.cluster.control.commands import (
    ChangePlacement,
    Command,
    CreateCluster,
    Join,
    Member,
    SigningKey,
    encode_request,
)
from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.replication.effects import ReadRange
from sprawl.cluster.replication.replicator import Replicator
from sprawl.cluster.replication.snapshot_state import Step
from sprawl.node.wiring.replica_storage import replay
from sprawl.rpc.channels import Channel

NAMES = ("a", "b", "c")
# How many of these nodes start as storage nodes or candidates.
STORAGE_COUNT = 3
TOPICS = ("one", "two", "three")
CREDIT = 1 << 20


class ReplicaNode:
    """A log and its replicator. Subclasses supply the network and Raft.

    With ``is_rejoining`` it replays ``kept``, the log that follows the segments below ``disk_lsn``.
    """

    def __init__(
        self,
        name: str,
        now_ns: Callable[[], int],
        kept: bytes = b"",
        *,
        is_rejoining: bool,
        seed: int,
        disk_lsn: int = 0,
        memory_bytes: int = 16 << 20,
    ) -> None:
        self.name = name
        self._now_ns = now_ns
        self.engine = Engine(
            memory_bytes_max=memory_bytes,
            chunk_bytes=min(1 << 16, memory_bytes // 16),
            dedup_keys_max=1_000,
            topics_max=100,
            seed=seed,
            node_id=name,
            disk_lsn=disk_lsn,
        )
        self.table: SlotTable | None = None
        self.is_coordinator = False
        # The slots whose subscriptions this node would own.
        self.served: frozenset[int] = frozenset()
        self.restore()
        if is_rejoining:
            replay(self.engine, kept, now_ns())
        self.log = self.new_log()
        self.replicator = Replicator(name, self.log, self, now_ns=now_ns, is_rejoining=is_rejoining)

    @property
    def serves(self) -> bool:
        return self.table is not None and self.table.leader_id(0) == self.name

    def leads(self, topic: str) -> bool:
        """Return whether this node's routing table sends a topic's publishes to itself."""
        return self.table is not None and self.table.leader_id(slot_of(topic, 0)) == self.name

    def restore(self) -> None:
        """Load sealed log segments before the replay. This base class has none."""

    def new_log(self) -> Replicas:
        """Create the log interface for the replicator."""
        return self.engine.replicas

    # --- Effects of the replicator ---

    def credit(self, node_id: str, channel: Channel) -> int:
        raise NotImplementedError

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        raise NotImplementedError

    def propose(self, command: Command) -> None:
        raise NotImplementedError

    def fail_pending(self) -> None:
        raise NotImplementedError

    def transfer_raft_leadership(self, node_id: str) -> None:
        raise AssertionError(f"unexpected Raft leadership transfer from {self.name} to {node_id}")

    def report_unreachable(self, node_ids: frozenset[str]) -> None:
        assert not node_ids, f"{node_ids} are unexpectedly unreachable from {self.name}"

    def read(self, node_id: str, wanted: ReadRange) -> None:
        raise AssertionError(f"unexpected disk read for {node_id}: {wanted}")

    def run_snapshot_step(self, step: Step) -> None:
        raise AssertionError(f"unexpected snapshot step {step}")

    def route(self, table: SlotTable) -> None:
        self.table = table
        self.engine.set_slots(table)

    def notify_progress(self, woken: list[int]) -> None:
        del woken

    def become_coordinator(self) -> None:
        self.is_coordinator = True

    def resign_coordinator(self) -> None:
        self.is_coordinator = False

    def serve_slots(self, slots: frozenset[int]) -> None:
        found = slots.difference(self.served).intersection(self.log.unsettled())
        assert not found, f"{self.name} serves slots {found} before they have recovered"
        self.served = slots

    # --- Inspection ---

    def read_all(self, topic: str) -> dict[str, int]:
        """Return the offset of each payload in a topic, asserting that none is duplicated."""
        if self.engine.topics.get(topic) is None:
            return {}
        now_ns = self._now_ns()
        reader = self.engine.reader(topic, b"from=earliest", "ndjson", None, now_ns)
        found: dict[str, int] = {}
        while (lines := reader.pull(1 << 20, 1_000, now_ns)) is not None:
            for line in lines.splitlines():
                message = orjson.loads(line)
                if "payload" in message:
                    assert message["payload"] not in found, f"{message} came twice"
                    found[message["payload"]] = message["offset"]
        return found


class Node(ReplicaNode):
    """A node of a ``World``. With ``copied``, it restarts from those log bytes."""

    def __init__(self, name: str, world: World, copied: bytes = b"") -> None:
        self._world = world
        self.commits: deque[tuple[int, int, bytes]] = deque()
        self.disk = copied
        self.waiting: list[tuple[int, str, str, int]] = []
        super().__init__(
            name,
            lambda: world.now_ns,
            copied,
            is_rejoining=bool(copied),
            seed=ord(name),
        )
        self.replicator.preferred.is_enabled = world.spreads_leaders

    # --- Effects of the replicator ---

    def credit(self, node_id: str, channel: Channel) -> int:
        sent = self._world.links.get((self.name, node_id))
        return 0 if sent is None else CREDIT - sum(len(body) for body in sent[channel])

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        sent = self._world.links.get((self.name, node_id))
        if sent is not None:
            sent[channel].append(body)
        return sent is not None

    def propose(self, command: Command) -> None:
        self._world.commands.append((self.name, command))

    def fail_pending(self) -> None:
        self.waiting.clear()

    # --- Inputs ---

    def publish(self, topic: str, value: str) -> None:
        line = orjson.dumps({"payload": value})
        response, mark = self.engine.publish_json(topic, line, self._world.now_ns)
        receipt = orjson.loads(response)
        if "offset" in receipt:
            assert mark, "a publish must wait for a sync"
            self.waiting.append((mark, topic, value, receipt["offset"]))

    def take_commit(self) -> None:
        self.engine.end_tick(self._world.now_ns)
        if (taken := self.engine.take_commit(1 << 20)) is not None:
            _, parts, end_lsn, mark = taken
            self.commits.append((end_lsn, mark, b"".join(map(bytes, parts))))

    def sync(self) -> None:
        if self.commits:
            end_lsn, mark, data = self.commits.popleft()
            self.disk += data
            self.engine.synced(end_lsn, mark)

    def acked(self) -> list[tuple[str, str, int]]:
        """Remove and return the pending publishes that can now be acknowledged."""
        mark = self.engine.synced_mark
        done = [tuple(rest) for due, *rest in self.waiting if due <= mark]
        self.waiting = [one for one in self.waiting if one[0] > mark]
        return [(str(topic), str(value), int(offset)) for topic, value, offset in done]


class World:
    """The nodes, their connections and the committed metadata."""

    # Most tests choose the leaders themselves.
    spreads_leaders = False

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now_ns = 1_700_000_000_000_000_000
        self.links: dict[tuple[str, str], dict[Channel, deque[bytes]]] = {}
        self.commands: list[tuple[str, Command]] = []
        self.acked: dict[tuple[str, str], int] = {}
        self.served: set[str] = set()
        self.leaders: set[tuple[str, str]] = set()
        self.dead: set[str] = set()
        self.draining: set[str] = set()
        self._machine = Machine()
        self._count = itertools.count(1)
        self.nodes = {name: Node(name, self) for name in NAMES}
        members = [Member(name, "h", at, 1, 1, levels.SHARDING) for at, name in enumerate(NAMES)]
        self.agree(CreateCluster("c", members[0], SigningKey(1, bytes(32))))
        for member in members[1:]:
            self.agree(Join(member))
        self.raft_leader = "a"
        for name in NAMES:
            self.learn(name)
        for one, other in itertools.combinations(NAMES, 2):
            self.connect(one, other)
        self.nodes["a"].publish("one", "before")
        self.admit(*NAMES[1:STORAGE_COUNT])

    def admit(self, *names: str) -> None:
        """Add nodes to the placement."""
        members = self._machine.state.members
        self.agree(ChangePlacement(tuple((name, members[name].boot_count) for name in names)))

    def storage_nodes(self) -> set[str]:
        """Return the nodes that are a replica of any slot."""
        state = self._machine.state
        return {state.nodes[at] for entry in state.slots for at in entry[2]}

    def agree(self, command: Command) -> None:
        request = encode_request(next(self._count).to_bytes(16), command)
        self._machine.apply(request)

    def learn(self, name: str) -> None:
        state = self._machine.state
        table = SlotTable(state.nodes, state.slots, state.table_epoch)
        replicator = self.nodes[name].replicator
        replicator.update(
            replicator.context.assignments.index.with_table(table, state.slots),
            self.raft_leader,
            self.dead,
            self.draining,
            placed=state.placement,
        )

    def connect(self, one: str, other: str) -> None:
        for pair in ((one, other), (other, one)):
            self.links[pair] = {channel: deque() for channel in Channel}
        for name, peer in ((one, other), (other, one)):
            self.nodes[name].replicator.peer_connected(peer)

    def cut(self, one: str, other: str) -> None:
        for name, peer in ((one, other), (other, one)):
            if self.links.pop((name, peer), None) is not None:
                self.nodes[name].replicator.peer_disconnected(peer)

    def living(self) -> list[str]:
        return [name for name in NAMES if name not in self.dead]

    def serving(self) -> list[str]:
        """Return the live nodes that believe they serve slot 0."""
        return [name for name in self.living() if self.nodes[name].serves]

    def kill(self, name: str) -> None:
        """Kill a node permanently, mark it dead and pick a Raft leader."""
        for other in NAMES:
            if other != name:
                self.cut(name, other)
        self.dead.add(name)
        self.raft_leader = self.rng.choice(self.living())

    def deliver(self, one: str, other: str, channel: Channel) -> bool:
        sent = self.links.get((one, other))
        if sent is None or not sent[channel]:
            return False
        self.nodes[other].replicator.receive(one, sent[channel].popleft())
        return True

    def decide(self) -> bool:
        """Commit one random pending command. Return False if there is none."""
        if not self.commands:
            return False
        name, command = self.commands.pop(self.rng.randrange(len(self.commands)))
        self.agree(command)
        self.nodes[name].replicator.proposals.finished()
        return True

    def act(self, name: str) -> None:
        """Run one random driver action on a node."""
        node = self.nodes[name]
        match self.rng.randrange(6):
            case 0:
                node.take_commit()
            case 1 | 2:
                node.sync()
            case 3 | 4:
                node.replicator.flush()
            case 5:
                self.learn(name)
                node.replicator.tick()

    def step(self) -> None:
        self.now_ns += 1_000_000
        rng = self.rng
        name = rng.choice(self.living())
        match rng.choices(range(6), (20, 40, 60, 8, 0.5, 1))[0]:
            case 0:
                node, topic = self.nodes[name], rng.choice(TOPICS)
                if node.leads(topic):
                    node.publish(topic, str(next(self._count)))
                    self.leaders.add((topic, name))
            case 1:
                self.act(name)
            case 2:
                self.deliver(*rng.sample(NAMES, 2), rng.choice((Channel.REPLICATION, Channel.ACKS)))
            case 3:
                self.decide()
            case 4:
                one, other = (
                    rng.sample(self.living(), 2) if len(self.living()) > 1 else (name, name)
                )
                if (one, other) in self.links:
                    self.cut(one, other)
                elif one != other:
                    self.connect(one, other)
            case 5:
                slots = {slot_of(topic, 0) for topic in rng.sample(TOPICS, rng.randint(1, 3))}
                if self.nodes[name].replicator.leadership.may_balance:
                    self.nodes[name].replicator.leadership.move(slots, rng.choice(NAMES))
        self.check()

    def check(self) -> None:
        for name in self.living():
            node = self.nodes[name]
            for topic, value, offset in node.acked():
                self.acked[topic, value] = offset
            if node.serves:
                self.served.add(name)

    def heal(self) -> str:
        """Reconnect and run until the cluster is fully replicated. Return the coordinator."""
        for one, other in itertools.combinations(self.living(), 2):
            if (one, other) not in self.links:
                self.connect(one, other)
        for _ in range(400):
            self.turn()
            serving = self.serving()
            living = [self.nodes[name] for name in self.living()]
            is_acked = not any(node.waiting for node in living)
            is_led = all(sum(node.leads(topic) for node in living) == 1 for topic in TOPICS)
            is_held = all(len(entry[2]) == 3 for entry in self._machine.state.slots)
            if len(serving) == 1 and is_acked and is_led and is_held:
                # Followers learn the commit position slightly later.
                self.turn()
                self.turn()
                return serving[0]
        raise AssertionError(f"the cluster did not recover: {self.states()}")

    def turn(self, names: Iterable[str] = (), slow: Collection[str] = ()) -> None:
        """Run one full round on ``names``, or on all live nodes, and deliver their messages.

        An item "ab" in ``slow`` holds back the messages from a to b.
        """
        names = tuple(names) or self.living()
        for name in names:
            node = self.nodes[name]
            self.learn(name)
            node.replicator.tick()
            node.take_commit()
            node.sync()
            node.replicator.flush()
            for other in names:
                for channel in (Channel.REPLICATION, Channel.ACKS):
                    while name + other not in slow and self.deliver(name, other, channel):
                        pass
        while self.decide():
            pass
        self.check()

    def states(self) -> list[str]:
        return [
            f"{name}: {node.serves=} {len(node.waiting)} wait, awaited "
            f"{node.engine.replicas.awaited_bytes}"
            for name, node in self.nodes.items()
        ]

    def check_kept(self, name: str) -> None:
        """Assert that a node has every acknowledged message at its acknowledged offset."""
        found = {topic: self.nodes[name].read_all(topic) for topic in TOPICS}
        for (topic, value), offset in self.acked.items():
            assert found[topic].get(value) == offset, f"{value} of {topic} is lost"
