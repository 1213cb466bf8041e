"""Five nodes that share one slot, as plain as it gets: logs are lists, all else is the real rules.

Each step is drawn from a seed: what is said arrives late or never, nodes learn of the table when they
do, sync when they do, and crash. After each step, the slot's leader has all that was answered.
"""

from random import Random

from sprawl.cluster.control.commands import (
    BeginFailover,
    Command,
    Found,
    Join,
    Leave,
    Member,
    SigningKey,
    SlotPlan,
    change_slots,
    encode_request,
)
from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.replication import (
    Failover,
    LogPosition,
    Vacancy,
    plan_with_replica,
    quorum_members,
)

NAMES = ("a", "b", "c", "d", "e")


class Node:
    """A replica, or one that may become one, with the table as it knows it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.epoch = 0
        self.leader: str | None = None
        self.replicas: tuple[str, ...] = ()
        self.log: list[tuple[int, int]] = []
        self.synced = 0
        self.told: dict[str, int] = {}
        """While it leads: up to where others have synced its log."""
        self.committed = 0
        self.comes = ""
        """Who is about to become a replica, and where the log ended when it had begun to count."""
        self.end = 0

    @property
    def leads(self) -> bool:
        return self.leader == self.name


class Cluster:
    """The nodes, what they agreed on, and what is on its way."""

    def __init__(self, seed: int, failover: Failover, *, is_imposed: bool = False) -> None:
        self._rng = Random(seed)
        self._machine = Machine()
        self._failover = failover
        self._is_imposed = is_imposed
        """Whether replicas change as nobody may change them: at once, and behind the leader's back."""
        self._count = 0
        self._commands: list[Command] = []
        self._stands: list[tuple[str, LogPosition]] = []
        self._synced: list[tuple[str, str, int, int]] = []
        self._deaf: list[str] = []
        """Those that get nothing of any log at the moment."""
        self.nodes = {name: Node(name) for name in NAMES}
        self.answered: set[tuple[int, int]] = set()
        members = [Member(name, "h", 1, 1, 1) for name in NAMES]
        self._agree(Found("c", members[0], SigningKey(1, bytes(32))))
        for member in members[1:]:
            self._agree(Join(member))
        if seed % 2:
            self._agree(change_slots([SlotPlan(0, 1, "a", ("a", "b", "c"))]))
        for name in NAMES:
            self.learn(name)

    def agreed(self) -> tuple[str | None, int, tuple[str, ...]]:
        state = self._machine.state
        leader, epoch, replicas, _ = state.slots[0]
        names = tuple(state.nodes[replica] for replica in replicas)
        return None if leader is None else state.nodes[leader], epoch, names

    def _agree(self, command: Command) -> None:
        self._count += 1
        self._machine.apply(encode_request(self._count.to_bytes(16), command))

    def learn(self, name: str) -> None:
        """A node hears of the present table; who leads by it begins the epoch with a record."""
        node, known = self.nodes[name], self.agreed()
        if known != (node.leader, node.epoch, node.replicas):
            node.leader, node.epoch, node.replicas = known
            node.told, node.committed, node.comes = {}, 0, ""
            if node.leads:
                self._append(node)

    def _append(self, node: Node) -> None:
        self._count += 1
        node.log.append((node.epoch, self._count))

    def _copy(self, leader: Node, other: Node) -> None:
        """A follower takes some of what its leader has, and gives up what differs."""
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

    def _hear_synced(self, name: str, leader: str, epoch: int, synced: int) -> None:
        node = self.nodes[leader]
        if node.leads and node.epoch == epoch:
            node.told[name] = max(synced, node.told.get(name, 0))
            self._answer(node)

    def _answer(self, node: Node) -> None:
        """What a majority has synced is answered, once something of this epoch is among it."""
        told = node.told | {node.name: node.synced}
        counting = quorum_members(node.replicas, node.comes)
        synced = sorted((told.get(name, 0) for name in counting), reverse=True)
        end = synced[len(synced) // 2]
        if end and node.log[end - 1][0] == node.epoch:
            self.answered.update(node.log[:end])
            node.committed = max(node.committed, end)

    def _crash(self, node: Node) -> None:
        """It has what it had synced, and its slots fail over before it takes part again."""
        del node.log[node.synced :]
        self._agree(BeginFailover(node.name))
        self.learn(node.name)

    def _seat(self, node: Node) -> None:
        wanted = self._rng.sample(NAMES, 3)
        if self._is_imposed:
            leader, epoch, _ = self.agreed()
            if leader in wanted:
                self._agree(change_slots([SlotPlan(0, epoch, leader, wanted)]))
            return
        if not node.leads:
            return
        if not node.comes:
            node.comes = next((name for name in wanted if name not in node.replicas), "")
            node.end = len(node.log)
            return
        _, _, replicas, bits = self._machine.state.slots[0]
        names = [self._machine.state.nodes[at] for at in replicas]
        in_sync = [name for at, name in enumerate(names) if bits >> at & 1]
        plan = SlotPlan(0, node.epoch, node.name, node.replicas, in_sync)
        if node.told.get(node.comes, 0) >= node.end or node.committed > node.end:
            plan = plan_with_replica(plan, node.comes, (node.name,))
        # The other one is asked for as well, now and then: both are on their way then.
        self._commands.append(change_slots([plan]))

    def _remove(self, node: Node) -> None:
        """Somebody takes a node out for good, when that is not refused and three are left."""
        if len(self._machine.state.members) > 3:
            self._agree(Leave(node.name))

    def _stand(self, node: Node) -> None:
        if node.leader is None and node.synced == len(node.log):
            last = node.log[-1][0] if node.log else 0
            self._stands.append((node.name, LogPosition(0, node.epoch, last, len(node.log))))

    def _look(self) -> None:
        leader, epoch, replicas = self.agreed()
        self._failover.set_vacancies({} if leader else {0: Vacancy(epoch, replicas)})

    def step(self) -> None:
        """Something happens."""
        rng = self._rng
        node, other = (self.nodes[name] for name in rng.sample(NAMES, 2))
        match rng.choices(range(13), (12, 40, 12, 12, 6, 10, 8, 30, 20, 0.3, 0.8, 0.1, 1))[0]:
            case 0 if node.leads:
                self._append(node)
            case 1 if node.name not in self._deaf:
                self._copy(self.nodes[node.leader or node.name], node)
            case 2:
                node.synced = len(node.log)
            case 3:
                self.learn(node.name)
            case 4:
                self._seat(node)
            case 5:
                self._stand(node)
            case 6:
                self._look()
                self._commands.extend(self._failover.elect())
            case 7 if self._synced:
                self._hear_synced(*self._synced.pop(rng.randrange(len(self._synced))))
            case 8 if self._stands or self._commands:
                if self._stands:
                    name, stand = self._stands.pop(rng.randrange(len(self._stands)))
                    self._failover.record(name, [stand])
                if self._commands:
                    self._agree(self._commands.pop(rng.randrange(len(self._commands))))
            case 9:
                self._crash(node)
            case 10:
                self._agree(BeginFailover(self.agreed()[0] or other.name))
            case 11:
                self._remove(other)
            case 12:
                self._deaf = rng.sample(NAMES, rng.randrange(3))
        self.check()

    def check(self) -> None:
        """The present leader has all that was answered, before it has heard that it leads, too."""
        leader, epoch, _ = self.agreed()
        if leader:
            missing = self.answered.difference(self.nodes[leader].log)
            assert not missing, f"{leader} leads epoch {epoch} without {sorted(missing)}"

    def heal(self) -> None:
        """Everything arrives: the slot has a leader, and its replicas have the same."""
        for _ in range(8):
            self._look()
            for node in self.nodes.values():
                self.learn(node.name)
                node.synced = len(node.log)
                self._stand(node)
            for name, stand in self._stands:
                self._failover.record(name, [stand])
            self._stands.clear()
            for command in self._failover.elect():
                self._agree(command)
        leader, epoch, replicas = self.agreed()
        assert leader, f"nobody leads epoch {epoch}"
        for name in replicas:
            while self.nodes[name].log != self.nodes[leader].log:
                self._copy(self.nodes[leader], self.nodes[name])
        self.check()
