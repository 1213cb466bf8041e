"""The consumer rebalance protocol, driven with a simulated clock and simulated clients."""

import random
from contextlib import suppress

import pytest
from msgspec import msgpack

from sprawl import limits
from sprawl.delivery.groups.memberships import Member, Membership, Subscription, TopicMetadata
from sprawl.kafka.groups.consumer_group import STATIC_LEAVE_EPOCH, ConsumerGroup, Heartbeat
from sprawl.kafka.groups.members import Identity
from sprawl.kafka.rejection import Rejected

SESSION_S, REBALANCE_S = 10, 30


class Harness:
    """Stores the group as its driver does, so that it can fail over at any time."""

    def __init__(self, partitions=4):
        self.now, self.stored = 0, msgpack.encode(Membership("g"))
        self.topics = {"t": TopicMetadata(1, partitions)}
        self.fail_over()

    def fail_over(self):
        stored = msgpack.decode(self.stored, type=Membership)
        self.group = ConsumerGroup(stored, self.now, self._look_up)

    def _look_up(self, names, _):
        return {name: self.topics[name] for name in names if name in self.topics}

    def save(self):
        if self.group.is_dirty:
            self.group.update_targets(self.now)
            self.stored, self.group.is_dirty = msgpack.encode(self.group.snapshot()), False

    def wait(self, seconds):
        self.now += seconds
        if self.group.next_deadline_s <= self.now:
            self.group.expire(self.now)
        self.save()

    def settle(self, *clients):
        for _ in range(4):
            for client in clients:
                client.heartbeat()
                client.apply()
        assert self.group.state == "Stable"


class Client:
    def __init__(self, harness, name, instance=None, topics="t", assignor="", regex=""):
        self.h, self.name, self.instance = harness, name, instance
        self.subscription = Subscription(frozenset(topics), regex, assignor)
        self.matches = frozenset()
        self.reset()

    def reset(self):
        self.epoch, self.is_full, self.reported = 0, True, None
        self.assigned = self.consuming = frozenset()

    def heartbeat(self, *, is_lost=False):
        member = Member(
            member_id=self.name,
            instance_id=self.instance,
            session_timeout_s=SESSION_S,
            rebalance_timeout_s=REBALANCE_S,
            topics=self.subscription.names | self.matches,
            subscription=self.subscription,
            epoch=self.epoch,
        )
        owned = {(one.topic_id, one.number) for one in self.consuming}
        changed = owned if self.is_full or owned != self.reported else None
        reply = self.h.group.heartbeat(Heartbeat(member, changed, self.is_full), self.h.now)
        self.h.save()
        self.is_full, self.reported = is_lost, owned
        if not is_lost:
            self.epoch = reply.epoch
            self.assigned = self.assigned if reply.assigned is None else reply.assigned
            # New partitions start at once, but revoking takes time.
            self.consuming |= self.assigned
        return self

    def apply(self):
        self.consuming = self.assigned

    def leave(self, epoch=-1):
        self.h.group.leave(Identity(self.name, self.instance, epoch), self.h.now)
        self.h.save()

    @property
    def numbers(self):
        return sorted(one.number for one in self.assigned)


def test_a_new_match_is_divided_among_the_members_with_that_regex_at_once():
    h = Harness()
    a, b, other = (Client(h, name, topics="", regex=regex) for name, regex in ("at", "bt", "cx"))
    h.settle(a, b, other)
    a.matches = b.matches = frozenset("t")
    assert len(a.heartbeat().numbers) == 2
    assert sorted(a.numbers + b.heartbeat().numbers) == [0, 1, 2, 3]
    assert other.heartbeat().numbers == []


def test_a_member_that_may_not_read_a_new_match_does_not_get_it():
    h = Harness()
    a, b = (Client(h, name, topics="", regex="t") for name in "ab")
    h.settle(a, b)
    a.matches = frozenset("t")
    a.heartbeat()
    assert b.heartbeat().numbers == []
    h.settle(a, b)
    assert (a.numbers, b.numbers) == ([0, 1, 2, 3], [])


def test_partition_moves_only_after_its_owner_has_revoked_it():
    h = Harness()
    a, b = Client(h, "a").heartbeat(), Client(h, "b").heartbeat()
    assert (a.numbers, a.epoch, b.numbers, b.epoch) == ([0, 1, 2, 3], 1, [], 2)
    a.heartbeat().heartbeat()
    assert (a.numbers, a.epoch, b.heartbeat().numbers) == ([0, 1], 1, [])
    h.group.check_commit(Identity("a", None, 1))
    a.apply()
    assert (a.heartbeat().epoch, h.group.state) == (2, "Reconciling")
    assert (b.heartbeat().numbers, h.group.state) == ([2, 3], "Stable")


def test_epochs_fence_heartbeats_and_commits():
    h = Harness()
    a, b = Client(h, "a"), Client(h, "b")
    h.settle(a, b)
    for identity, error in (
        (Identity("a", None, 1), "stale_member_epoch"),
        (Identity("a", None, 3), "stale_member_epoch"),
        (Identity("", None, -1), "member is not in the group"),
    ):
        with pytest.raises(Rejected, match=error):
            h.group.check_commit(identity)
    with pytest.raises(Rejected, match="unsupported_version"):
        h.group.check_commit(Identity("a", None, 2), has_member_epoch=False)
    a.epoch, a.is_full = 1, True
    assert a.heartbeat().epoch == 2
    for epoch, consuming in ((3, a.assigned), (1, b.assigned)):
        a.epoch, a.consuming = epoch, consuming
        with pytest.raises(Rejected, match="member epoch is 2"):
            a.heartbeat()


@pytest.mark.parametrize("is_silent", [True, False])
def test_session_and_rebalance_timeouts(is_silent):
    h = Harness()
    a, b = Client(h, "a").heartbeat(), Client(h, "b")
    for _ in range(SESSION_S if is_silent else REBALANCE_S):
        assert not b.heartbeat().numbers
        if not is_silent:
            a.heartbeat()
        h.wait(1)
    assert len(b.heartbeat().numbers) == 4
    with pytest.raises(Rejected, match="not in the group"):
        a.heartbeat()


def test_static_member_keeps_its_partitions_across_a_restart():
    h = Harness()
    a, b, restarted = Client(h, "a", "i"), Client(h, "b"), Client(h, "a2", "i")
    h.settle(a, b)
    with pytest.raises(Rejected, match="is in use"):
        restarted.heartbeat()
    a.leave(STATIC_LEAVE_EPOCH)
    h.fail_over()
    assert len(b.heartbeat().numbers) == 2
    assert (restarted.heartbeat().numbers, restarted.epoch) == (a.numbers, a.epoch)
    with pytest.raises(Rejected, match="another member has joined"):
        a.heartbeat()
    restarted.leave(STATIC_LEAVE_EPOCH)
    h.topics["t"] = TopicMetadata(1, 6)
    h.wait(1)
    assert len(b.heartbeat().numbers) == len(Client(h, "a3", "i").heartbeat().numbers) == 3


def test_topic_appears_and_is_recreated():
    h = Harness()
    a = Client(h, "a", topics="u").heartbeat()
    for topic_id in (2, 3):
        h.topics["u"] = TopicMetadata(topic_id, 2)
        assert h.group.is_topic_recreated("a", "u", topic_id) == (topic_id == 3)
        h.wait(1)
        h.settle(a)
        assert [one.topic_id for one in a.assigned] == [topic_id] * 2
        assert not h.group.is_topic_recreated("a", "u", topic_id)


def test_new_epoch_alone_needs_no_snapshot_and_survives_a_failover():
    h = Harness()
    a = Client(h, "a").heartbeat()
    Client(h, "b", topics="").heartbeat()
    stored = h.stored
    assert a.heartbeat().epoch == 2
    assert h.stored is stored
    h.fail_over()
    Client(h, "c", topics="").heartbeat()
    h.group.check_commit(Identity("a", None, 2))
    assert (a.heartbeat().epoch, len(a.numbers)) == (3, 4)


@pytest.mark.parametrize(
    ("limit", "value"),
    [
        ("GROUP_MEMBERS_MAX", 1),
        ("SUBSCRIPTION_TOPICS_MAX", 1),
        ("GROUP_PARTITIONS_MAX", 5),
        ("GROUP_STATE_BYTES_MAX", 4000),
    ],
)
def test_member_beyond_a_limit_changes_nothing(monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)
    h = Harness()
    h.topics["u"] = TopicMetadata(2, 2)
    a = Client(h, "a").heartbeat()
    before = h.group.snapshot()
    with pytest.raises(Rejected):
        Client(h, "b", topics="u").heartbeat()
    assert h.group.snapshot() == before
    h.settle(a)


@pytest.mark.parametrize("grown", ["t", "u"], ids=["partitions added", "topic created"])
@pytest.mark.parametrize(
    ("limit", "value"), [("GROUP_PARTITIONS_MAX", 50), ("GROUP_STATE_BYTES_MAX", 20_000)]
)
def test_topics_that_grow_beyond_a_limit_are_not_assigned(monkeypatch, limit, value, grown):
    monkeypatch.setattr(limits, limit, value)
    h = Harness()
    a, b = Client(h, "a", topics="tu"), Client(h, "b", topics="tu")
    h.settle(a, b)
    h.topics[grown] = TopicMetadata(1 if grown == "t" else 2, 51)
    h.wait(2)
    b.leave()
    before = h.group.snapshot()
    assert before.topic_metadata == {"t": TopicMetadata(1, 4)}
    for client in (a, Client(h, "c")):
        with pytest.raises(Rejected):
            client.heartbeat()
    assert h.group.snapshot() == before
    h.topics[grown] = h.topics[grown]._replace(partitions_count=10)
    h.settle(a)
    assert len(a.assigned) == (10 if grown == "t" else 14)


@pytest.mark.parametrize("batching_members", [100, pytest.param(2, marks=pytest.mark.medium)])
@pytest.mark.parametrize("seed", range(20))
def test_no_partition_ever_has_two_consumers(monkeypatch, seed, batching_members):
    monkeypatch.setattr(limits, "GROUP_BATCHING_MEMBERS_MIN", batching_members)
    rng, h, clients = random.Random(seed), Harness(7), []
    for step in range(400):
        action, client = rng.random(), rng.choice(clients or [None])
        if client is None or (action < 0.06 and len(clients) < 6):
            instance, assignor = rng.choice([None, f"i{step}"]), rng.choice(["", "", "range"])
            clients.append(Client(h, f"m{step}", instance, assignor=assignor).heartbeat())
        elif action < 0.1:
            clients.remove(client)
            with suppress(Rejected):
                client.leave(STATIC_LEAVE_EPOCH if client.instance else -1)
                if client.instance and rng.random() < 0.7:
                    clients.append(Client(h, f"m{step}", client.instance).heartbeat())
        elif action < 0.14:
            client.subscription = Subscription(frozenset(rng.sample("tu", rng.randrange(3))))
        elif action < 0.18:
            h.topics[rng.choice("tu")] = TopicMetadata(2 + step, rng.randrange(1, 9))
        elif action < 0.22:
            h.fail_over()
        elif action < 0.3:
            h.wait(rng.random())
            # A client stops consuming by the time that its session ends.
            clients = [one for one in clients if h.group.member(one.name)]
        elif action < 0.5:
            client.apply()
        else:
            try:
                client.heartbeat(is_lost=rng.random() < 0.2)
            except Rejected:
                client.reset()
        consumed = [one for client in clients for one in client.consuming]
        assert len(consumed) == len(set(consumed))

    clients.append(Client(h, "last", topics="tu"))
    for _ in range(SESSION_S + 3):
        for client in clients:
            try:
                client.heartbeat().apply()
            except Rejected:
                client.reset()
        h.wait(1)
    h.settle(*clients)
    total = sum(topic.partitions_count for topic in h.topics.values())
    assert sum(len(client.consuming) for client in clients) == total
    for client in clients:
        client.leave()
    assert (h.group.state, h.group.size_bytes) == ("Empty", 0)
