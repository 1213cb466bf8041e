"""Checks the log and leadership guarantees of docs/reference/guarantees.md after each simulation step.

The oracle only reads node state and disks, and raises AssertionError on a violation.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from sprawl.cluster.control.commands import TakeLeadership
from sprawl.cluster.replication.failover import Vacancy
from sprawl.system.clock import SECOND_NS
from tests.sim.disk import epoch_of, offsets_of, values_of
from tests.sim.move_checks import MoveChecks

if TYPE_CHECKING:
    from tests.sim.host import Host, Waiting
    from tests.sim.world import World

# The minimum wait before an unclean election: four seconds on a fast clock.
PATIENCE_NS: Final = 38 * SECOND_NS // 10


class Oracle:
    """The global history of Raft commands, leaders, committed entries and acks."""

    def __init__(self, world: World, slots_count: int) -> None:
        self._world: Final = world
        self.commands: dict[int, bytes] = {}
        """The command at each Raft index."""
        self.led: dict[int, str] = {}
        """The leader of each Raft term."""
        self.served: dict[tuple[int, int], str] = {}
        """The node that accepted writes for each slot and epoch."""
        self.committed: list[list[bytes]] = [[] for _ in range(slots_count)]
        """Each slot's entries that were below the high watermark on any node."""
        self.moves: Final = MoveChecks(world, self.committed)
        # The committed entry that contains each payload.
        self._values: set[bytes] = set()
        self.newest: dict[int, int] = defaultdict(int)
        """The latest epoch in which each slot acknowledged a publish."""
        self._quorum_acks: dict[int, list[Waiting]] = defaultdict(list)
        """Each slot's publishes acked at `quorum`, until they are checked on the next leader."""
        self._unclean: set[tuple[int, int]] = set()
        """The slots and epochs whose election was reported as unclean."""
        self._vacant_ns: dict[tuple[int, int], int] = {}
        """When each slot was first seen leaderless in an epoch."""
        self._checked: dict[str, list[int]] = defaultdict(lambda: [0] * slots_count)
        # High watermarks, by process.
        self._marks: dict[Host, tuple[int, ...]] = {}

    # --- Raft and elections ---

    def watch(self, host: Host) -> None:
        """Instrument a node to check every Raft command it applies and every election it decides."""
        self._watch_failover(host)
        consensus = host.consensus
        apply = consensus.apply

        def checked(command: bytes) -> None:
            index = consensus._engine.applied_index + 1
            is_new = index not in self.commands
            assert self.commands.setdefault(index, command) == command, f"entry {index} differs"
            apply(command)
            if is_new:
                self.moves.check_state(structs.replace(consensus._machine.state))

        consensus.apply = checked  # type: ignore[method-assign]

    def _watch_failover(self, host: Host) -> None:
        failover = host.replicator._elections._failover
        learn, take = failover.set_vacancies, failover.elect

        def learned(vacant: Mapping[int, Vacancy], *given: Any) -> None:
            for slot, vacancy in vacant.items():
                self._vacant_ns.setdefault((slot, vacancy.epoch), self._world.now_ns)
            learn(vacant, *given)

        def checked(*given: Any) -> list[TakeLeadership]:
            vacant = failover._vacant
            commands = take(*given)
            for slot in failover.unclean_slots:
                _, epoch = place = slot, vacant[slot].epoch
                self._unclean.add(place)
                is_late = self._world.now_ns - self._vacant_ns[place] >= PATIENCE_NS
                replicas = vacant[slot].replicas
                intact = [name for name in replicas if self._is_intact(host, name, slot)]
                assert is_late or 2 * len(intact) <= len(replicas), (
                    f"{host.name} held an unclean election in slot {slot}, epoch {epoch}, despite {intact}"
                )
            return commands

        failover.set_vacancies = learned  # type: ignore[method-assign]
        failover.elect = checked  # type: ignore[method-assign]

    def _is_intact(self, host: Host, name: str, slot: int) -> bool:
        """Return whether a replica has lost nothing in a slot and is not considered dead."""
        other = self._world.hosts.get(name)
        if other is None or (name in host.replicator.context.dead and name not in host.links):
            return False
        replicator = other.replicator
        return not (
            replicator.context.is_rejoining
            or slot in replicator.snapshots.incomplete
            or slot in other.log.possibly_incomplete_slots()
        )

    def check_term(self, host: Host) -> None:
        state = host.state
        if state.is_leader:
            first = self.led.setdefault(state.term, host.name)
            assert first == host.name, f"{first} and {host.name} lead term {state.term}"

    def check_routes(self, host: Host) -> None:
        """Check that only one node accepts writes for each slot and epoch."""
        table = host.table
        if table is None:
            return
        name, served = host.name, self.served
        for (leader, epoch, _, _), slots in table.groups():
            if leader is None or table.members[leader] != name:
                continue
            for slot in slots:
                first = served.get((slot, epoch))
                if first is None:
                    served[slot, epoch] = name
                    self._check_complete(host, slot, epoch)
                    if self._quorum_acks[slot]:
                        self._check_quorum_acks(host, slot, epoch)
                elif first != name:
                    raise AssertionError(
                        f"{first} and {name} both lead slot {slot} at epoch {epoch}"
                    )

    def _check_complete(self, host: Host, slot: int, epoch: int) -> None:
        """Check that a new leader has the entries that earlier leaders committed."""
        committed = self.committed[slot]
        if committed and epoch_of(committed[-1]) < epoch:
            for _, _, _, end, *_ in host.log.positions([slot]):
                assert end >= len(committed), (
                    f"{host.name} leads slot {slot} with {end} of {len(committed)} committed entries"
                )

    # --- Logs. ---

    def check_truncations(self, host: Host, cuts: list[tuple[int, int]]) -> None:
        """Check that no committed entry is truncated, unless the same write appends it again."""
        for slot, sequence in cuts:
            if slot in host.unassigned:
                # A former replica discards the entries that it does not know to be committed.
                self._checked[host.name][slot] = min(self._checked[host.name][slot], sequence)
            kept = self._checked[host.name][slot]
            assert host.disk.slots[slot][sequence:kept] == self.committed[slot][sequence:kept], (
                f"{host.name} truncates slot {slot} at {sequence}, committed up to {kept}"
            )

    def check_log(self, host: Host) -> None:
        """Check the memory limit, monotonic high watermarks and identical committed entries."""
        held_bytes = host.engine.head_lsn() - host.engine.storage.tail_lsn()
        # Re-appended entries, at most half of the total, may exceed the limit until they are
        # sealed. So may replicated entries and subscription records.
        assert 2 * held_bytes <= 3 * self._world.memory_bytes, (
            f"{host.name} holds {held_bytes} bytes"
        )
        stands = host.log.positions()
        marks = tuple([position.committed for position in stands])
        before = self._marks.get(host, marks)
        if marks == before and host in self._marks:
            return
        if len(before) != len(marks):
            # More slots have become replicated.
            before = marks
        self._marks[host] = marks
        checked, slots = self._checked[host.name], host.disk.slots
        for (slot, _, _, _, synced, mark), last in zip(stands, before, strict=True):
            if mark < last:
                raise AssertionError(
                    f"the high watermark of slot {slot} on {host.name} fell from {last} to {mark}"
                )
            if checked[slot] < mark:
                # Beyond the synced position, the disk may hold entries about to be replaced.
                self._compare(host.name, slot, slots[slot], min(mark, synced))

    def _compare(self, name: str, slot: int, held: list[bytes], end: int) -> None:
        """Compare a node's synced, committed entries with those of all other nodes."""
        committed, checked = self.committed[slot], self._checked[name]
        for sequence in range(checked[slot], end):
            if sequence == len(committed):
                committed.append(held[sequence])
                self._check_duplicates(held[sequence])
            assert committed[sequence] == held[sequence], (
                f"slot {slot} has two entries with sequence {sequence}, the other one on {name}"
            )
        checked[slot] = max(checked[slot], end)

    def _check_duplicates(self, envelope: bytes) -> None:
        """Check that no message is committed twice, however often it was retried."""
        for value in values_of(envelope):
            assert value not in self._values, f"{value.decode()} is stored twice"
            self._values.add(value)

    # --- Acknowledgements ---

    def check_ack(self, host: Host, waiting: Waiting) -> None:
        """Check that an acked message is synced on a majority, and its leader is not stale."""
        table, message = host.table, waiting.message
        assert table is not None
        place = host.disk.places.get((waiting.topic_id, waiting.partition, waiting.offset))
        assert place is not None, f"{message} is acked, and not on the disk of {host.name}"
        slot, sequence = place
        assert slot == message.slot
        held = host.disk.slots[slot]
        assert sequence < len(held), f"{message} is acked, but was truncated on {host.name}"
        envelope = held[sequence]
        assert message.value.encode() in envelope, f"{message} is acked, but was overwritten"
        replicas = {table.members[at] for at in table.entries()[slot][2]}
        disks = self._world.disks
        having = {name for name in disks if disks[name].has(slot, sequence, envelope)}
        assert self._is_majority(having, replicas), (
            f"{message} is acked by {host.name}, and only {sorted(having)} of {sorted(replicas)} have it"
        )
        assert waiting.epoch >= message.seen_epoch or self._is_repeated(waiting), (
            f"{message} is acked at epoch {waiting.epoch}, after one at {message.seen_epoch}"
        )
        self.newest[slot] = max(self.newest[slot], waiting.epoch)

    def record_quorum_ack(self, waiting: Waiting) -> None:
        """Record a publish acked at `quorum`, and check that its leader is not stale."""
        slot, message = waiting.message.slot, waiting.message
        assert waiting.epoch >= message.seen_epoch or self._is_repeated(waiting), (
            f"{message} is acked at epoch {waiting.epoch}, after one at {message.seen_epoch}"
        )
        self._quorum_acks[slot].append(waiting)
        self.newest[slot] = max(self.newest[slot], waiting.epoch)

    def _is_repeated(self, waiting: Waiting) -> bool:
        """Return whether a message is already committed, so a stale leader may ack its retry."""
        value = waiting.message.value.encode()
        return any(value in envelope for envelope in self.committed[waiting.message.slot])

    def _check_quorum_acks(self, host: Host, slot: int, epoch: int) -> None:
        """Check that a new leader has all `quorum` acks, unless an election was unclean."""
        acks = self._quorum_acks.pop(slot)
        # A leader may learn of its epoch after later epochs have already acked messages.
        self._quorum_acks[slot] = [waiting for waiting in acks if waiting.epoch >= epoch]
        for waiting in acks:
            if waiting.epoch < epoch and not self._has(host, waiting):
                epochs = range(waiting.epoch + 1, epoch + 1)
                assert any((slot, each) in self._unclean for each in epochs), (
                    f"{waiting.message} was acked at epoch {waiting.epoch}, and {host.name} leads {epoch} without it"
                )
                waiting.message.is_lost = True

    @staticmethod
    def _has(host: Host, waiting: Waiting) -> bool:
        """Return whether a leader has a message, on disk or readable from memory."""
        message, now_ns = waiting.message, host.node_ns()
        value = message.value.encode()
        having = [each for each in host.disk.slots[message.slot] if value in each]
        if having:
            # A copy from an earlier, unacknowledged attempt has another offset and does not count.
            return any(waiting.offset == at for each in having for at in offsets_of(each, value))
        info = host.engine.topics.get(message.topic)
        if info is None or info["partitions"][0]["high_offset"] <= waiting.offset:
            return False
        place = b"from=offset:%d" % waiting.offset
        reader = host.engine.reader(message.topic, place, "ndjson", None, now_ns)
        return value in (reader.pull(1 << 20, 1, now_ns) or b"")

    def _is_majority(self, having: set[str], replicas: set[str]) -> bool:
        # A node that was just removed may have been part of the majority.
        before = replicas | self._world.removed
        return any(2 * len(having & nodes) > len(nodes) for nodes in (replicas, before))

    def forget(self, host: Host) -> None:
        """Run a last check on an exited process and drop its state."""
        self.check_log(host)
        self._marks.pop(host, None)

    def forget_slots(self, host: Host, slots: list[int]) -> None:
        """Reset the checked positions of slots that a node drops."""
        self._marks.pop(host, None)
        for slot in slots:
            self._checked[host.name][slot] = 0

    def forget_log(self, name: str) -> None:
        """Reset the checked positions of a node whose log was replaced."""
        self._checked.pop(name, None)
