"""What has to hold after each step of a simulated cluster, as guarantees.md lists it.

In: looks at a node after each of its turns. Out: nothing, or an ``AssertionError`` that names what does not hold. It reads what the cores
say of themselves and what lies on the disks, and never tells them anything.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.control.commands import TakeLeadership
from sprawl.cluster.replication.failover import Vacancy
from tests.sim.disk import epoch_of, offsets_of, values_of

if TYPE_CHECKING:
    from tests.sim.host import Host, Waiting
    from tests.sim.world import Message, World

# For so long at least a slot waits for who may have what others have forgotten: four seconds of a clock that runs fast.
PATIENCE_NS: Final = 38 * SECOND_NS // 10


class Oracle:
    """Knows all that was ever agreed on, committed or answered."""

    def __init__(self, world: "World", slots_count: int) -> None:
        self._world: Final = world
        self.agreed: dict[int, bytes] = {}
        """What was agreed on as which entry."""
        self.led: dict[int, str] = {}
        """Who led which term of the agreement."""
        self.served: dict[tuple[int, int], str] = {}
        """Who took writes for which slot and epoch."""
        self.committed: list[list[bytes]] = [[] for _ in range(slots_count)]
        """What was below a high watermark anywhere."""
        # The envelope of each message among that.
        self._values: dict[bytes, bytes] = {}
        self.newest: dict[int, int] = defaultdict(int)
        """The newest epoch of each slot in which something was answered."""
        self._promised: dict[int, list[Waiting]] = defaultdict(list)
        """By slot what was answered at `quorum`, until another leader has it."""
        self._doubtful: set[tuple[int, int]] = set()
        """Slots and epochs whose leader may lack such answers, as the product says."""
        self._vacant_ns: dict[tuple[int, int], int] = {}
        """When a slot had no leader at an epoch for the first time."""
        self._checked: dict[str, list[int]] = defaultdict(lambda: [0] * slots_count)
        # High watermarks, by process.
        self._marks: dict[Host, tuple[int, ...]] = {}

    # --- The agreement. ---

    def watch(self, host: "Host") -> None:
        """Sees each entry that a node applies, and whom it has lead."""
        self._watch_failover(host)
        consensus = host.consensus
        apply = consensus.apply

        def checked(command: bytes) -> None:
            index = consensus._engine.applied_index + 1
            assert self.agreed.setdefault(index, command) == command, f"entry {index} differs"
            apply(command)

        consensus.apply = checked  # type: ignore[method-assign]

    def _watch_failover(self, host: "Host") -> None:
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
                self._doubtful.add(place)
                is_late = self._world.now_ns - self._vacant_ns[place] >= PATIENCE_NS
                replicas = vacant[slot].replicas
                sure = [name for name in replicas if self._is_sure(host, name, slot)]
                assert is_late or 2 * len(sure) <= len(replicas), (
                    f"{host.name} has {sure}, and goes on with slot {slot} at epoch {epoch} as if they were lost"
                )
            return commands

        failover.set_vacancies = learned  # type: ignore[method-assign]
        failover.elect = checked  # type: ignore[method-assign]

    def _is_sure(self, host: "Host", name: str, slot: int) -> bool:
        """Whether a node has all that it ever said it has of a slot, and is not believed to be gone; a link alone may end at any time."""
        other = self._world.hosts.get(name)
        if other is None or (name in host.replicator.context.dead and name not in host.links):
            return False
        replicator = other.replicator
        return not (
            replicator.context.is_rejoining
            or replicator.context.is_suspended
            or slot in other.log.doubtful()
        )

    def look_at_term(self, host: "Host") -> None:
        state = host.state
        if state.is_leader:
            first = self.led.setdefault(state.term, host.name)
            assert first == host.name, f"{first} and {host.name} lead term {state.term}"

    def look_at_routes(self, host: "Host") -> None:
        """One node takes writes of a slot under an epoch."""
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
                    if self._promised[slot]:
                        self._look_at_promises(host, slot, epoch)
                elif first != name:
                    raise AssertionError(
                        f"{first} and {name} both lead slot {slot} at epoch {epoch}"
                    )

    # --- Logs. ---

    def look_at_cuts(self, host: "Host", cuts: list[tuple[int, int]]) -> None:
        """What was committed is not cut, unless it is appended once more by the same commit."""
        for slot, sequence in cuts:
            kept = self._checked[host.name][slot]
            assert host.disk.slots[slot][sequence:kept] == self.committed[slot][sequence:kept], (
                f"{host.name} cuts slot {slot} at {sequence}, committed up to {kept}"
            )

    def look(self, host: "Host") -> None:
        """Memory is within its bound, high watermarks rise, and all below them is the same everywhere."""
        held_bytes = host.engine.head_lsn() - host.engine.tail_lsn()
        # What is appended once more is less than half of what is there, and may lie above the bound until it is sealed. So may
        # what a leader sends, and records of subscriptions.
        assert 2 * held_bytes <= 3 * self._world.memory_bytes, (
            f"{host.name} holds {held_bytes} bytes"
        )
        stands = host.log.stands()
        marks = tuple([stand[5] for stand in stands])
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
                # What is not synced yet takes the place of what lies there.
                self._compare(host.name, slot, slots[slot], min(mark, synced))

    def _compare(self, name: str, slot: int, held: list[bytes], end: int) -> None:
        """What a node has synced below its high watermark."""
        committed, checked = self.committed[slot], self._checked[name]
        for sequence in range(checked[slot], end):
            if sequence == len(committed):
                committed.append(held[sequence])
                self._look_at_values(held[sequence])
            assert committed[sequence] == held[sequence], (
                f"slot {slot} has two envelopes with sequence {sequence}, the other one on {name}"
            )
        checked[slot] = max(checked[slot], end)

    def _look_at_values(self, envelope: bytes) -> None:
        """No message is committed twice, however often it was published."""
        for value in values_of(envelope):
            assert value not in self._values, f"{value.decode()} is stored twice"
            self._values[value] = envelope

    # --- Answers. ---

    def look_at_answer(self, host: "Host", waiting: "Waiting") -> None:
        """What is answered is synced on a majority of the replicas, and no newer leader has answered before."""
        table, message = host.table, waiting.message
        assert table is not None
        place = host.disk.places.get((waiting.topic_id, waiting.partition, waiting.offset))
        assert place is not None, f"{message} is answered, and not on the disk of {host.name}"
        slot, sequence = place
        assert slot == message.slot
        held = host.disk.slots[slot]
        assert sequence < len(held), f"{message} is answered, and was cut on {host.name}"
        envelope = held[sequence]
        assert message.value.encode() in envelope, f"{message} is answered, and another is there"
        replicas = {table.members[at] for at in table.entries()[slot][2]}
        disks = self._world.disks
        having = {name for name in disks if disks[name].has(slot, sequence, envelope)}
        assert self._is_majority(having, replicas), (
            f"{message} is answered by {host.name}, and only {sorted(having)} of {sorted(replicas)} have it"
        )
        assert waiting.epoch >= message.seen_epoch or self._is_repeated(waiting), (
            f"{message} is answered at epoch {waiting.epoch}, after one at {message.seen_epoch}"
        )
        self.newest[slot] = max(self.newest[slot], waiting.epoch)

    def look_at_promise(self, waiting: "Waiting") -> None:
        """Something is answered at `quorum`."""
        slot, message = waiting.message.slot, waiting.message
        assert waiting.epoch >= message.seen_epoch or self._is_repeated(waiting), (
            f"{message} is answered at epoch {waiting.epoch}, after one at {message.seen_epoch}"
        )
        self._promised[slot].append(waiting)
        self.newest[slot] = max(self.newest[slot], waiting.epoch)

    def _is_repeated(self, waiting: "Waiting") -> bool:
        """Whether a message was committed before it was published once more: also who does not lead any more may say where it is."""
        value = waiting.message.value.encode()
        return any(value in envelope for envelope in self.committed[waiting.message.slot])

    def _look_at_promises(self, host: "Host", slot: int, epoch: int) -> None:
        """A new leader has what was answered at `quorum`, and it is committed by now, or most who had it had lost their memory."""
        promised = self._promised.pop(slot)
        # It may learn of its epoch after others have answered under later ones.
        self._promised[slot] = [waiting for waiting in promised if waiting.epoch >= epoch]
        for waiting in promised:
            if waiting.epoch < epoch and not self._has(host, waiting):
                epochs = range(waiting.epoch + 1, epoch + 1)
                assert any((slot, each) in self._doubtful for each in epochs), (
                    f"{waiting.message} was answered at epoch {waiting.epoch}, and {host.name} leads {epoch} without it"
                )
                waiting.message.is_lost = True

    @staticmethod
    def _has(host: "Host", waiting: "Waiting") -> bool:
        """Whether a leader has a message, on its disk or shown from memory."""
        message, now_ns = waiting.message, host.node_ns()
        value = message.value.encode()
        having = [each for each in host.disk.slots[message.slot] if value in each]
        if having:
            # What only an earlier try stored, whose answer never came, is another one.
            return any(waiting.offset == at for each in having for at in offsets_of(each, value))
        info = host.engine.topic_get(message.topic)
        if info is None or info["partitions"][0]["high_offset"] <= waiting.offset:
            return False
        place = b"from=offset:%d" % waiting.offset
        reader = host.engine.reader(message.topic, place, "ndjson", None, now_ns)
        return value in (reader.pull(1 << 20, 1, now_ns) or b"")

    def look_at_delivery(self, host: "Host", message: "Message", offset: int) -> None:
        """What a subscription gives is committed, or synced on a majority of the replicas and about to be known so."""
        if offset in self.offsets(message):
            return
        table, slot = host.table, message.slot
        assert table is not None
        disks = self._world.disks
        having = {name for name in disks if _lies_in(disks[name].slots[slot], message, offset)}
        replicas = {table.members[at] for at in table.entries()[slot][2]}
        assert self._is_majority(having, replicas), (
            f"{message} is given by {host.name}, and only {sorted(having)} of {sorted(replicas)} have it"
        )

    def offsets(self, message: "Message") -> list[int]:
        """Where a message was below a high watermark anywhere: at one offset, or nowhere."""
        value = message.value.encode()
        return offsets_of(self._values[value], value) if value in self._values else []

    def has_committed(self, slot: int, end: int, epoch: int) -> bool:
        """Whether all of a slot was committed that a log had, which ended here with an envelope of this epoch."""
        committed = self.committed[slot]
        return end <= len(committed) and epoch_of(committed[end - 1]) == epoch

    def _is_majority(self, having: set[str], replicas: set[str]) -> bool:
        # Who has just been removed may have been of the majority.
        before = replicas | self._world.removed
        return any(2 * len(having & seats) > len(seats) for seats in (replicas, before))

    def forget(self, host: "Host") -> None:
        """Its process has ended."""
        self.look(host)
        self._marks.pop(host, None)

    def forget_log(self, name: str) -> None:
        """What a node had is gone."""
        self._checked.pop(name, None)


def _lies_in(envelopes: list[bytes], message: "Message", offset: int) -> bool:
    value = message.value.encode()
    return any(value in each and offset in offsets_of(each, value) for each in envelopes)
