"""The native dispatcher between two logs: its gate, flow control, throttling and links."""

import orjson
import pytest

from sprawl._native import Engine, Link, SlotTable, slot_of
from sprawl.cluster.replication.messages import ACK_HEADER
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import LinkBroken
from sprawl.limits import REPLICA_MESSAGE_BYTES, REPLICA_MESSAGES_COUNT, SLOTS_COUNT
from sprawl.rpc.channels import Channel

NOW_NS = 1_700_000_000_000_000_000
SLOT = slot_of("t", 0)
PEER = 0
COMMIT_HEADER = b"\1\5\0\0"
BARRIER = b"\1\x1c\0\0" + bytes(8)


class Replica:
    """A log with its dispatcher and its end of a link."""

    def __init__(self, name, keys):
        self.engine = Engine(
            memory_bytes_max=64 << 20,
            chunk_bytes=1 << 20,
            dedup_keys_max=10,
            topics_max=10,
            seed=1,
            node_id=name,
            disk_lsn=0,
        )
        self.engine.set_slots(SlotTable(["a", "b"], [(0, 1, [0, 1], 0b11)] * SLOTS_COUNT, 1))
        self.log = self.engine.replicas
        self.dispatcher = self.log.new_dispatcher()
        self.dispatcher.connect(PEER)
        self.link = Link(*keys)
        self.set_status()

    def set_status(
        self, *, is_active=True, is_participating=True, is_pair=False, has_single_leader=True
    ):
        self.dispatcher.set_status(
            is_active=is_active,
            is_participating=is_participating,
            is_pair=is_pair,
            has_single_leader=has_single_leader,
        )

    def publish(self, *sizes):
        for size in sizes:
            self.engine.publish_json("t", orjson.dumps({"payload": "x" * size}), NOW_NS)
            self.engine.end_tick(NOW_NS)

    def flush(self, credit=1 << 30):
        """Return the messages sent for this credit, whether more is due, and whether it paused."""
        sent = []
        has_more, _, has_paused, _ = self.dispatcher.flush(
            False, lambda *_: credit, lambda _peer, _channel, body: sent.append(body)
        )
        return sent, has_more, has_paused

    def read_from(self, other):
        """Receive the other end's records, and return the bodies that were not dispatched."""
        data = bytearray(other.link.take(1 << 30))
        consumed, _, frames = self.link.receive(data, 0, len(data), self.dispatcher, PEER, NOW_NS)
        assert consumed == len(data)
        return [body for *_, body in frames]

    @property
    def end(self):
        return self.log.positions([SLOT])[0].end


@pytest.fixture
def pair():
    keys = b"a" * 32, b"b" * 32
    leader, follower = Replica("a", keys), Replica("b", keys[::-1])
    leader.log.lead([(SLOT, 1)], [(PEER, True)], NOW_NS)
    follower.log.follow([(SLOT, 1)], PEER, NOW_NS)
    leader.dispatcher.receive(PEER, follower.log.build_position_report(PEER), NOW_NS)
    assert leader.read_from(follower) == follower.read_from(leader) == []
    return leader, follower


def test_entries_of_any_size_cross_a_link_without_reaching_python(pair):
    leader, follower = pair
    leader.dispatcher.attach_link(PEER, leader.link, lambda: None)
    # The last ones are queued behind a backlog, and are therefore copied.
    leader.publish(1, 40_000, 5, 65_400, *[900_000] * 7, 7)
    while follower.end < leader.end:
        while leader.flush()[1]:
            pass
        assert leader.link.unsent_bytes
        assert follower.read_from(leader) == []
    follower.engine.end_tick(NOW_NS)
    stored = [b"".join(map(bytes, one.engine.take_commit(1 << 30)[1])) for one in pair]
    assert stored[0] == stored[1]
    assert follower.dispatcher.take_progress() == []
    assert follower.dispatcher.take_progress() is None


@pytest.mark.parametrize("status", ["is_active", "is_participating"])
def test_entries_from_a_link_are_dropped_unless_the_node_replicates(pair, status):
    leader, follower = pair
    leader.publish(1)
    (append,), _, _ = leader.flush()
    for is_set in (False, True):
        follower.set_status(**{status: is_set})
        leader.link.send(Channel.REPLICATION, append)
        assert follower.read_from(leader) == []
        assert follower.end == (leader.end if is_set else 0)


def test_entries_do_not_overtake_a_message_for_python(pair):
    leader, follower = pair
    leader.publish(1)
    (append,), _, _ = leader.flush()
    for body in (BARRIER, append):
        leader.link.send(Channel.REPLICATION, body)
    assert follower.read_from(leader) == [BARRIER, append]
    assert follower.end == 0


def test_malformed_message_breaks_the_link(pair):
    leader, follower = pair
    follower.link.send(Channel.ACKS, ACK_HEADER + b"truncated")
    with pytest.raises(LinkBroken, match="invalid replication message: 9 bytes of entries"):
        leader.read_from(follower)


def test_corrupt_entry_is_rejected_by_its_envelope_checksum(pair):
    leader, follower = pair
    leader.publish(100)
    (append,), _, _ = leader.flush()
    assert follower.dispatcher.receive(PEER, append.replace(b"xx", b"xy", 1), NOW_NS)
    _, _, ((peer, slot, reason, has_diverged),) = follower.dispatcher.take_events()
    assert (peer, slot, has_diverged) == (PEER, SLOT, False)
    assert "checksum" in reason
    assert follower.end == leader.end - 1


def test_flush_stays_within_the_credit_and_the_limit_per_tick(pair):
    leader, _ = pair
    leader.publish(*[REPLICA_MESSAGE_BYTES] * (REPLICA_MESSAGES_COUNT + 2))
    counts = [(len(sent), more) for sent, more, _ in map(leader.flush, (0, 1, 1 << 30, 1 << 30))]
    assert counts == [(0, False), (1, False), (REPLICA_MESSAGES_COUNT, True), (1, False)]


def test_throttled_follower_pauses_only_after_a_large_message(pair):
    leader, _ = pair
    leader.dispatcher.set_throttled([PEER])
    leader.publish(1_000)
    assert leader.flush()[1:] == (False, False)
    leader.publish(*[REPLICA_MESSAGE_BYTES] * 3)
    for _ in range(3):
        sent, has_more, has_paused = leader.flush()
        assert (len(sent), has_more, has_paused) == (1, False, True)
        leader.dispatcher.set_throttled([PEER])
        assert leader.flush() == ([], False, False)
        leader.dispatcher.resume_throttled()


def test_only_small_entries_that_missed_the_running_fsync_are_deferred(pair):
    leader, _ = pair
    can_defer = leader.dispatcher.can_defer_flush
    leader.publish(1)
    assert not can_defer()
    _, _, end_lsn, commit_sequence = leader.engine.take_commit(1 << 30)
    assert not can_defer(), "the entries of the running fsync are unsent"
    leader.flush()
    leader.publish(1)
    assert can_defer()
    leader.engine.synced(end_lsn, commit_sequence)
    assert not can_defer()
    leader.engine.take_commit(1 << 30)
    leader.flush()
    leader.publish(100_000)
    assert not can_defer()


def test_an_ack_is_not_deferred(pair):
    leader, follower = pair
    commits = []
    for _ in range(2):
        leader.publish(1)
        (append,), _, _ = leader.flush()
        follower.dispatcher.receive(PEER, append, NOW_NS)
        follower.engine.end_tick(NOW_NS)
        commits.append(follower.engine.take_commit(1 << 30))
    follower.flush()
    assert follower.dispatcher.can_defer_flush()
    follower.engine.synced(*commits[0][2:])
    assert not follower.dispatcher.can_defer_flush()


def test_an_entry_at_level_quorum_is_not_deferred(pair):
    leader, _ = pair
    leader.log.copies, leader.log.takes_quorum = 3, True
    leader.publish(1)
    leader.engine.take_commit(1 << 30)
    leader.flush()
    assert leader.dispatcher.can_defer_flush()
    leader.engine.topics.put("t", {"durability": "quorum"})
    leader.publish(1)
    assert not leader.dispatcher.can_defer_flush()


def test_nothing_is_deferred_behind_a_backlog_or_with_two_nodes(pair):
    leader, _ = pair
    leader.publish(1)
    leader.engine.take_commit(1 << 30)
    leader.flush(credit=0)
    assert not leader.dispatcher.can_defer_flush()
    leader.flush()
    assert leader.dispatcher.can_defer_flush()
    leader.set_status(is_pair=True)
    assert not leader.dispatcher.can_defer_flush()


def test_a_tick_with_another_leaders_entries_is_not_extended(pair):
    leader, follower = pair
    follower.engine.end_tick(NOW_NS)
    assert follower.engine.extend_tick()
    leader.publish(1)
    (append,), _, _ = leader.flush()
    follower.dispatcher.receive(PEER, append, NOW_NS)
    assert not follower.engine.extend_tick()


@pytest.mark.parametrize("level", ["quorum", "quorum-disk"])
def test_a_tick_is_extended_only_if_its_responses_wait_for_an_fsync(pair, level):
    leader, _ = pair
    leader.log.copies, leader.log.takes_quorum = 3, True
    leader.engine.topics.put("t", {"durability": level})
    leader.publish(1)
    leader.engine.publish_json("t", b'{"payload": "x"}', NOW_NS)
    assert leader.engine.extend_tick() == (level == "quorum-disk")


def commit(leader, follower):
    """Replicate and sync the leader's entries, and deliver the ack."""
    for sender, receiver in ((leader, follower), (follower, leader)):
        sender.engine.end_tick(NOW_NS)
        sender.engine.synced(*sender.engine.take_commit(1 << 30)[2:])
        assert leader.engine.has_commit_in_flight()
        for message in sender.flush()[0]:
            receiver.dispatcher.receive(PEER, message, NOW_NS)
    assert not leader.engine.has_commit_in_flight()


@pytest.mark.parametrize(
    ("commits_count", "has_reader", "is_sent"),
    [(1, False, True), (9, True, True), (9, False, False)],
)
def test_a_commit_position_waits_under_load_unless_the_follower_has_a_reader(
    pair, commits_count, has_reader, is_sent
):
    leader, follower = pair
    leader.set_status(has_single_leader=False)
    for _ in range(commits_count):
        leader.publish(1)
        commit(leader, follower)
    leader.dispatcher.tick()
    leader.flush()
    if has_reader:
        for handle in follower.engine.reader("t", b"", "ndjson", None, NOW_NS).handles:
            follower.engine.watch(handle, True)
    leader.publish(1)
    commit(leader, follower)
    assert [message[:4] for message in leader.flush()[0]] == ([COMMIT_HEADER] if is_sent else [])


def test_a_start_offset_for_a_count_limit_may_wait_for_a_later_tick(pair):
    leader, follower = pair
    leader.log.common_feature_level = SUPPORTED_FEATURE_LEVEL
    leader.engine.topics.put("t", {"retention": {"count": 1}})
    leader.publish(1, 1, 1)
    commit(leader, follower)
    assert not leader.engine.end_tick(NOW_NS, may_defer=True)[2]
    assert leader.engine.is_dirty()
    commit(leader, follower)
    assert leader.engine.topics.get("t")["partitions"][0]["low_offset"] == 2
    assert not leader.engine.is_dirty()
