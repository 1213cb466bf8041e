"""Entries evicted from the leader's memory are read from disk at the follower's pace."""

from collections import Counter

import pytest

from sprawl.cluster.replication.effects import ReadRange
from sprawl.limits import REPLICA_MESSAGE_BYTES, REPLICA_REPORT_TICKS
from sprawl.rpc.channels import Channel
from tests.models import envelope
from tests.support.fakes.replication_nodes import CREDIT, Node, World

TOPICS_COUNT = 12
CONCURRENT_READS = CREDIT // REPLICA_MESSAGE_BYTES


class Reading(World):
    """A ``World`` in which a has evicted its log, and reads block until ``complete_reads``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reads: list[tuple[str, ReadRange]] = []
        self.sent: Counter[int] = Counter()
        monkeypatch.setattr(Node, "read", lambda _, *read: self.reads.append(read))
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
        node.engine.storage.end_chunk()
        node.engine.storage.window_sealed(end_lsn)
        while node.engine.storage.age_out(self.now_ns + 1, end_lsn):
            pass
        assert node.engine.storage.tail_lsn() == end_lsn

    def turn(self) -> None:
        """Run one round on a and b, and deliver their messages."""
        for name, other in ("ab", "ba"):
            node = self.nodes[name]
            self.learn(name)
            node.replicator.tick()
            node.take_commit()
            node.sync()
            node.replicator.flush()
            for channel in (Channel.REPLICATION, Channel.ACKS):
                for body in self.links[name, other][channel]:
                    self.sent[body[1]] += 1
                while self.deliver(name, other, channel):
                    pass

    def complete_reads(self) -> None:
        """Complete all pending disk reads."""
        reads, self.reads = self.reads, []
        for node_id, wanted in reads:
            slot, first, end = wanted
            found, at = b"", 0
            while at < len(self._disk):
                fields, batch = envelope.check(self._disk[at:])
                length = 64 + len(batch)
                if fields.slot == slot and first <= fields.sequence < end:
                    found += self._disk[at : at + length]
                at += length
            self.nodes["a"].replicator.streams.read_completed(node_id, wanted, (found, end))


@pytest.mark.medium
def test_disk_reads_are_deduplicated_and_limited_by_credit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = Reading(monkeypatch)
    for _ in range(4 * REPLICA_REPORT_TICKS):
        world.turn()
    assert len(world.reads) == len({wanted[0] for _, wanted in world.reads}) == CONCURRENT_READS
    fetch_type = 2
    assert world.sent[fetch_type] < REPLICA_REPORT_TICKS
    read: Counter[int] = Counter()
    while world.reads:
        read.update(wanted[0] for _, wanted in world.reads)
        assert len(world.reads) <= CONCURRENT_READS
        world.complete_reads()
        world.turn()
    # A slot is read twice if the follower had just repeated its request.
    assert max(read.values()) <= 2
    for number in range(TOPICS_COUNT):
        assert world.nodes["b"].read_all(f"t{number}") == {"old": 0}


def test_failed_disk_read_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    world = Reading(monkeypatch)
    while not world.reads:
        world.turn()
    failed, world.reads = world.reads, []
    for node_id, wanted in failed:
        world.nodes["a"].replicator.streams.read_failed(node_id, wanted)
    world.turn()
    assert world.reads
    while world.reads:
        world.complete_reads()
        world.turn()
    for number in range(TOPICS_COUNT):
        assert world.nodes["b"].read_all(f"t{number}") == {"old": 0}
