"""What a follower needs, and the memory of who leads has no more, is read from disk as it takes it."""

from collections import Counter

import pytest

from sprawl.cluster.links import Channel
from sprawl.cluster.replication.effects import ReadRange
from sprawl.limits import REPLICA_ASK_TICKS, REPLICA_RUNS_BYTES
from tests.models import envelope
from tests.unit.cluster.replication.nodes import CREDIT, Node, World

TOPICS_COUNT = 12
SAME_TIME = CREDIT // REPLICA_RUNS_BYTES


class Reading(World):
    """Node a has let go of everything; what is read of it takes until ``answer``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.wants: list[tuple[str, ReadRange]] = []
        self.said: Counter[int] = Counter()
        monkeypatch.setattr(Node, "read", lambda _, *read: self.wants.append(read))
        super().__init__(1)
        node = self.nodes["a"]
        for number in range(TOPICS_COUNT):
            node.publish(f"t{number}", "old")
        node.engine.end_tick(self.now_ns)
        taken = node.engine.take_commit(1 << 20)
        assert taken is not None
        _, parts, end_lsn, mark = taken
        self._disk = b"".join(map(bytes, parts))
        node.engine.synced(end_lsn, mark)
        node.engine.end_chunk()
        node.engine.window_sealed(end_lsn)
        while node.engine.age_out(self.now_ns + 1, end_lsn):
            pass
        assert node.engine.tail_lsn() == end_lsn

    def turn(self) -> None:
        """Nodes a and b work, and hear each other."""
        for name, other in ("ab", "ba"):
            node = self.nodes[name]
            node.replicator.tick()
            node.take_commit()
            node.sync()
            node.replicator.flush()
            for channel in (Channel.REPLICATION, Channel.ACKS):
                for body in self.links[name, other][channel]:
                    self.said[body[1]] += 1
                while self.deliver(name, other, channel):
                    pass

    def answer(self) -> None:
        """What is being read is there."""
        wants, self.wants = self.wants, []
        for node_id, wanted in wants:
            slot, first, end = wanted
            found, at = b"", 0
            while at < len(self._disk):
                fields, batch = envelope.check(self._disk[at:])
                length = 64 + len(batch)
                if fields.slot == slot and first <= fields.sequence < end:
                    found += self._disk[at : at + length]
                at += length
            self.nodes["a"].replicator.streams.read_completed(node_id, wanted, (found, end))


def test_each_slot_is_read_once_and_as_the_follower_takes_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = Reading(monkeypatch)
    for _ in range(4 * REPLICA_ASK_TICKS):
        world.turn()
    assert len(world.wants) == len({wanted[0] for _, wanted in world.wants}) == SAME_TIME
    haves = 2
    assert world.said[haves] < REPLICA_ASK_TICKS
    read: Counter[int] = Counter()
    while world.wants:
        read.update(wanted[0] for _, wanted in world.wants)
        assert len(world.wants) <= SAME_TIME
        world.answer()
        world.turn()
    # Once more where the follower had just asked again.
    assert max(read.values()) <= 2
    for number in range(TOPICS_COUNT):
        assert world.nodes["b"].read_all(f"t{number}") == {"old": 0}


def test_what_cannot_be_read_now_is_read_later(monkeypatch: pytest.MonkeyPatch) -> None:
    world = Reading(monkeypatch)
    while not world.wants:
        world.turn()
    refused, world.wants = world.wants, []
    for node_id, wanted in refused:
        world.nodes["a"].replicator.streams.read_failed(node_id, wanted)
    world.turn()
    assert world.wants
    while world.wants:
        world.answer()
        world.turn()
    for number in range(TOPICS_COUNT):
        assert world.nodes["b"].read_all(f"t{number}") == {"old": 0}
