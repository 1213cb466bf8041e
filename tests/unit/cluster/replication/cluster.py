"""A model of one slot on five nodes, with lists as logs and the real election rules.

A seed decides when messages arrive, and when nodes see a new table, sync or crash. After every
step, the leader must have all acknowledged entries.
"""

from random import Random

from sprawl.cluster.control.commands import (
    BeginFailover,
    Command,
    CreateCluster,
    Join,
    Leave,
    Member,
    SigningKey,
    SlotPlan,
    change_slots,
    encode_request,
)
from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.replication.failover import Failover, Vacancy
from sprawl.cluster.replication.messages import LogPosition
from sprawl.cluster.replication.reassignment import plan_with_replica, quorum_members

NAMES = ("a", "b", "c", "d", "e")


class Node:
    """A current or future replica, with its possibly stale view of the slot table."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.epoch = 0
        self.leader: str | None = None
        self.replicas: tuple[str, ...] = ()
        self.log: list[tuple[int, int]] = []
        self.synced = 0
        self.match_index: dict[str, int] = {}
        """On the leader, the log position that each follower has synced."""
        self.committed = 0
        self.incoming = ""
        """The node being added as a replica. ``end`` is the log end when it joined the quorum."""
        self.end = 0

    @property
    def leads(self) -> bool:
        return self.leader == self.name


class Cluster:
    """The nodes, the committed metadata and the messages in flight."""

    def __init__(self, seed: int, failover: Failover, *, is_imposed: bool = False) -> None:
        self._rng = Random(seed)
        self._machine = Machine()
        self._failover = failover
        self._is_imposed = is_imposed
        """Whether to inject a bug: replace the whole replica set without involving the leader."""
        self._count = 0
        self._commands: list[Command] = []
        self._reports: list[tuple[str, LogPosition]] = []
        self._synced: list[tuple[str, str, int, int]] = []
        self._isolated: list[str] = []
        """Nodes that currently receive no log entries."""
        self.nodes = {name: Node(name) for name in NAMES}
        self.acked: set[tuple[int, int]] = set()
        members = [Member(name, "h", 1, 1, 1) for name in NAMES]
        self._commit(CreateCluster("c", members[0], SigningKey(1, bytes(32))))
        for member in members[1:]:
            self._commit(Join(member))
        if seed % 2:
            self._commit(change_slots([SlotPlan(0, 1, "a", ("a", "b", "c"))]))
        for name in NAMES:
            self.learn(name)

    def slot_entry(self) -> tuple[str | None, int, tuple[str, ...]]:
        state = self._machine.state
        leader, epoch, replicas, _ = state.slots[0]
        names = tuple(state.nodes[replica] for replica in replicas)
        return None if leader is None else state.nodes[leader], epoch, names

    def _commit(self, command: Command) -> None:
        self._count += 1
        self._machine.apply(encode_request(self._count.to_bytes(16), command))

    def learn(self, name: str) -> None:
        """Deliver the current table to a node. A leader appends an entry to start its epoch."""
        node, known = self.nodes[name], self.slot_entry()
        if known != (node.leader, node.epoch, node.replicas):
            node.leader, node.epoch, node.replicas = known
            node.match_index, node.committed, node.incoming = {}, 0, ""
            if node.leads:
                self._append(node)

    def _append(self, node: Node) -> None:
        self._count += 1
        node.log.append((node.epoch, self._count))

    def _copy(self, leader: Node, other: Node) -> None:
        """Replicate a few entries to a follower, truncating any that diverge."""
        if not leader.leads or (other.leader, other.epoch) != (leader.name, leader.epoch):
            return
        pairs = zip(leader.log, other.log, strict=False)
        equal = next((i for i, (mine, its) in enumerate(pairs) if mine != its), None)
        if equal is None:
            equal = min(len(leader.log), len(other.log))
        end = min(len(leader.log), equal + self._rng.randrange(4))
        other.log[equal:] = leader.log[equal:end]
        other.synced = min(other.synced, equal)
        if self._rng.random() < 0.7:
            other.synced = end
        self._synced.append((other.name, leader.name, other.epoch, other.synced))

    def _receive_ack(self, name: str, leader: str, epoch: int, synced: int) -> None:
        node = self.nodes[leader]
        if node.leads and node.epoch == epoch:
            node.match_index[name] = max(synced, node.match_index.get(name, 0))
            self._acknowledge(node)

    def _acknowledge(self, node: Node) -> None:
        """Acknowledge the prefix that a majority has synced, if it ends in the current epoch."""
        match_index = node.match_index | {node.name: node.synced}
        quorum = quorum_members(node.replicas, node.incoming)
        synced = sorted((match_index.get(name, 0) for name in quorum), reverse=True)
        end = synced[len(synced) // 2]
        if end and node.log[end - 1][0] == node.epoch:
            self.acked.update(node.log[:end])
            node.committed = max(node.committed, end)

    def _crash(self, node: Node) -> None:
        """Drop the node's unsynced entries and depose it."""
        del node.log[node.synced :]
        self._commit(BeginFailover(node.name))
        self.learn(node.name)

    def _reassign(self, node: Node) -> None:
        wanted = self._rng.sample(NAMES, 3)
        if self._is_imposed:
            leader, epoch, _ = self.slot_entry()
            if leader in wanted:
                self._commit(change_slots([SlotPlan(0, epoch, leader, wanted)]))
            return
        if not node.leads:
            return
        if not node.incoming:
            node.incoming = next((name for name in wanted if name not in node.replicas), "")
            node.end = len(node.log)
            return
        _, _, replicas, bits = self._machine.state.slots[0]
        names = [self._machine.state.nodes[at] for at in replicas]
        in_sync = [name for at, name in enumerate(names) if bits >> at & 1]
        plan = SlotPlan(0, node.epoch, node.name, node.replicas, in_sync)
        if node.match_index.get(node.incoming, 0) >= node.end or node.committed > node.end:
            plan = plan_with_replica(plan, node.incoming, (node.name,))
        # Repeated calls may put both the aborting and the completing proposal in flight.
        self._commands.append(change_slots([plan]))

    def _remove(self, node: Node) -> None:
        """Try to remove a node, if at least three would remain."""
        if len(self._machine.state.members) > 3:
            self._commit(Leave(node.name))

    def _report_position(self, node: Node) -> None:
        if node.leader is None and node.synced == len(node.log):
            last = node.log[-1][0] if node.log else 0
            self._reports.append((node.name, LogPosition(0, node.epoch, last, len(node.log))))

    def _update_vacancies(self) -> None:
        leader, epoch, replicas = self.slot_entry()
        self._failover.set_vacancies({} if leader else {0: Vacancy(epoch, replicas)})

    def step(self) -> None:
        """Run one random event and check the invariant."""
        rng = self._rng
        node, other = (self.nodes[name] for name in rng.sample(NAMES, 2))
        match rng.choices(range(13), (12, 40, 12, 12, 6, 10, 8, 30, 20, 0.3, 0.8, 0.1, 1))[0]:
            case 0 if node.leads:
                self._append(node)
            case 1 if node.name not in self._isolated:
                self._copy(self.nodes[node.leader or node.name], node)
            case 2:
                node.synced = len(node.log)
            case 3:
                self.learn(node.name)
            case 4:
                self._reassign(node)
            case 5:
                self._report_position(node)
            case 6:
                self._update_vacancies()
                self._commands.extend(self._failover.elect())
            case 7 if self._synced:
                self._receive_ack(*self._synced.pop(rng.randrange(len(self._synced))))
            case 8 if self._reports or self._commands:
                if self._reports:
                    name, position = self._reports.pop(rng.randrange(len(self._reports)))
                    self._failover.record(name, [position])
                if self._commands:
                    self._commit(self._commands.pop(rng.randrange(len(self._commands))))
            case 9:
                self._crash(node)
            case 10:
                self._commit(BeginFailover(self.slot_entry()[0] or other.name))
            case 11:
                self._remove(other)
            case 12:
                self._isolated = rng.sample(NAMES, rng.randrange(3))
        self.check()

    def check(self) -> None:
        """Assert that the elected leader has all acknowledged entries, even before it knows."""
        leader, epoch, _ = self.slot_entry()
        if leader:
            missing = self.acked.difference(self.nodes[leader].log)
            assert not missing, f"{leader} leads epoch {epoch} without {sorted(missing)}"

    def heal(self) -> None:
        """Deliver messages until the slot has a leader and all replicas match it."""
        for _ in range(8):
            self._update_vacancies()
            for node in self.nodes.values():
                self.learn(node.name)
                node.synced = len(node.log)
                self._report_position(node)
            for name, position in self._reports:
                self._failover.record(name, [position])
            self._reports.clear()
            for command in self._failover.elect():
                self._commit(command)
        leader, epoch, replicas = self.slot_entry()
        assert leader, f"no leader in epoch {epoch}"
        for name in replicas:
            while self.nodes[name].log != self.nodes[leader].log:
                self._copy(self.nodes[leader], self.nodes[name])
        self.check()
