"""The rebalance protocol, driven with a simulated clock."""

import itertools
import random
from contextlib import suppress
from math import inf

import pytest

from sprawl import limits
from sprawl.delivery.groups.memberships import Member, Membership, TopicMetadata
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.classic_group import ClassicGroup, Join
from sprawl.kafka.groups.members import Identity
from sprawl.kafka.rejection import Rejected

SESSION_S, REBALANCE_S = 10, 30


class Harness:
    """Remembers each named client's identity and latest reply."""

    def __init__(self):
        self.now = 0
        self.numbers = itertools.count()
        self.ids, self.instances, self.last, self.pending = {}, {}, {}, set()
        self.topics = {"t": TopicMetadata(1, 1)}
        self.resume(Membership("g"))

    def resume(self, stored):
        self.group = ClassicGroup(
            stored, self.now, lambda: str(next(self.numbers)), lambda *_: dict(self.topics)
        )
        self.pending.clear()

    def join(self, client, protocols=None, instance=None, session_s=SESSION_S, topics="t", **flags):
        member = Member(
            member_id=self.ids.get(client, Identity("")).member_id,
            instance_id=self.instances.setdefault(client, instance),
            session_timeout_s=session_s,
            rebalance_timeout_s=REBALANCE_S,
            protocols=protocols or {"range": b""},
            topics=frozenset(topics),
        )
        return self._send(client, self.group.join, Join(member, "consumer", **flags))

    def sync(self, client):
        shares = {identity.member_id: name.encode() for name, identity in self.ids.items()}
        return self._send(client, self.group.sync, self.ids[client], shares)

    def _send(self, client, method, *arguments):
        waiter = client, next(self.numbers)
        self.last.pop(client, None)
        method(*arguments, waiter, self.now)
        self.pending.add(waiter)
        self.collect()
        return self.last.get(client)

    def collect(self):
        for waiter, reply in self.group.replies:
            self.pending.remove(waiter)
            self.last[client := waiter[0]] = reply
            if reply.member_id:
                self.ids[client] = Identity(
                    reply.member_id, self.instances[client], reply.generation
                )
        self.group.replies.clear()

    def error(self, method, client):
        try:
            getattr(self.group, method)(self.ids.get(client, Identity("")), self.now)
        except Rejected as error:
            return error.code.name
        self.collect()
        return None

    def wait(self, seconds, alive=""):
        for _ in range(seconds):
            self.now += 1
            for client in alive:
                self.error("heartbeat", client)
            if self.group.next_deadline_s <= self.now:
                self.group.expire(self.now)
                assert self.group.next_deadline_s > self.now
                self.collect()


def stable(clients, *, static=False, **options):
    h = Harness()
    for client in clients:
        h.join(client, instance=client if static else None, **options)
    h.wait(1)
    for client in clients:
        h.sync(client)
    return h


def test_members_that_start_together_share_one_generation():
    h = Harness()
    assert h.join("a", requires_id=True).error == ErrorCode.member_id_required
    assert (h.join("a"), h.join("b")) == (None, None)
    h.wait(1)
    assert [(h.last[c].generation, len(h.last[c].members)) for c in "ab"] == [(1, 2), (1, 0)]
    assert h.sync("b") is None
    assert (h.sync("a").assignment, h.last["b"].assignment) == (b"a", b"b")


def test_commits_are_fenced_through_a_rebalance():
    h = stable("a")
    h.ids["stale"] = h.ids["a"]
    assert h.error("check_commit", "outsider") == "unknown_member_id"
    h.join("b")
    assert h.error("heartbeat", "a") == "rebalance_in_progress"
    assert h.error("check_commit", "a") is None
    h.join("a")
    assert h.error("check_commit", "a") == "rebalance_in_progress"
    h.sync("a")
    assert h.error("check_commit", "a") is None
    assert h.error("check_commit", "stale") == "illegal_generation"
    h.wait(SESSION_S)
    assert h.error("check_commit", "a") == "unknown_member_id"
    assert h.error("check_commit", "outsider") is None


def test_follower_rebalances_only_when_its_metadata_changes():
    h = stable("ab")
    assert h.join("b").generation == 1
    assert h.join("b", {"range": b"revoked a partition"}) is None
    assert h.join("a").generation == 2


def test_member_that_heartbeats_but_never_rejoins_is_removed():
    h = stable("a")
    h.join("b")
    h.wait(REBALANCE_S - 1, alive="a")
    assert "b" not in h.last
    h.wait(1, alive="a")
    assert len(h.last["b"].members) == 1
    assert h.error("heartbeat", "a") == "unknown_member_id"


def test_leader_that_never_assigns_is_replaced():
    h = stable("a")
    h.join("b")
    h.join("a")
    h.sync("b")
    h.wait(REBALANCE_S, alive="a")
    assert h.last["b"].error == ErrorCode.rebalance_in_progress
    assert h.join("b").leader_id == h.ids["b"].member_id


@pytest.mark.parametrize("can_skip", [False, True])
def test_restarted_static_leader_keeps_its_partitions(can_skip):
    h = stable("ab", static=True)
    reply = h.join("A", instance="a", can_skip_assignment=can_skip)
    assert (reply.generation, reply.skip_assignment) == (1, can_skip)
    assert (reply.leader_id == reply.member_id) == can_skip
    assert h.sync("A").assignment == b"a"
    assert h.error("heartbeat", "b") is None
    assert h.error("check_commit", "a") == "fenced_instance_id"


@pytest.mark.parametrize("changed", [TopicMetadata(1, 2), TopicMetadata(2, 1)])
@pytest.mark.parametrize("instance", "ab")
def test_static_member_that_missed_a_topic_change_rebalances(instance, changed):
    h = stable("ab", static=True)
    h.resume(h.group.snapshot())
    h.topics["t"] = changed
    assert h.join("restarted", instance=instance, can_skip_assignment=True) is None
    assert h.group.state == "PreparingRebalance"


def test_follower_reports_new_partitions_while_the_leader_is_down():
    h = stable("ab", static=True)
    assert h.join("b").generation == 1
    h.topics["t"] = TopicMetadata(1, 2)
    assert h.join("b") is None


def test_static_member_with_new_topics_rebalances():
    h = stable("ab", static=True)
    assert h.join("B", instance="b", topics="tu") is None
    assert h.error("heartbeat", "a") == "rebalance_in_progress"


def test_absent_static_member_stays_until_its_session_ends():
    h = stable("a", static=True, session_s=100)
    h.join("b")
    h.wait(REBALANCE_S)
    assert len(h.last["b"].members) == 2
    h.sync("b")
    h.wait(69, alive="b")
    assert h.group.state == "Stable"
    h.wait(1, alive="b")
    assert len(h.join("b").members) == 1


def test_assignor_changes_once_all_members_support_it():
    h, both = stable("ab"), {"sticky": b"", "range": b""}
    with pytest.raises(Rejected, match="inconsistent_group_protocol"):
        h.join("c", {"sticky": b""})
    h.join("a", both)
    assert h.join("b").protocol == "range"
    h.join("b", both)
    assert h.join("a", both).protocol == "sticky"


def test_new_coordinator_resumes_without_a_rebalance():
    h = stable("ab")
    h.now += 1000
    h.resume(h.group.snapshot())
    h.wait(SESSION_S - 1)
    assert h.error("check_commit", "a") is None
    assert h.sync("b").assignment == b"b"


def test_state_is_bounded():
    h = Harness()
    with pytest.raises(Rejected, match="invalid_session_timeout"):
        h.join("a", session_s=limits.GROUP_SESSION_S_MAX + 1)
    with pytest.raises(Rejected, match="memory for group members"):
        h.join("a", {"range": bytes(limits.GROUP_STATE_BYTES_MAX)})
    for client in range(limits.GROUP_MEMBERS_MAX):
        h.join(client, requires_id=True)
    with pytest.raises(Rejected, match="group_max_size_reached"):
        h.join("a", requires_id=True)
    h.wait(SESSION_S)
    assert h.group.size_bytes == 0


def random_step(h, rng):
    client, action = rng.choice("abcde"), rng.randrange(20)
    if action < 7:
        names = rng.sample(["range", "sticky", "other"], rng.randint(1, 3))
        instance, session_s = rng.choice([None, None, "x", "y"]), rng.choice([10, 100])
        h.join(client, dict.fromkeys(names, b""), instance, session_s, requires_id=action < 2)
    elif action < 12 and client in h.ids:
        h.sync(client)
    elif action < 14:
        h.ids.pop(client, None)
    elif action < 15:
        h.error("leave", client)
    elif action < 19:
        h.wait(rng.choice([1, 1, 5, 31]), alive=rng.sample("abcde", 3))
    else:
        h.resume(h.group.snapshot())


@pytest.mark.medium
def test_random_histories_keep_the_invariants():
    stable_count = 0
    for seed in range(100):
        h, rng, assignments = Harness(), random.Random(seed), {}
        for _ in range(200):
            with suppress(Rejected):
                random_step(h, rng)
            assert set(h.group.waiters()) == h.pending, seed
            state = h.group.snapshot()
            shares = {one.instance_id or one.member_id: one.assignment for one in state.members}
            assert len(shares) == len(state.members), seed
            if state.state == "Stable":
                assert assignments.setdefault(state.generation, shares) == shares, seed
                assert all(state.protocol in one.protocols for one in state.members), seed
        stable_count += len(assignments)
        h.wait(400)
        assert (h.group.state, h.group.size_bytes, h.pending) == ("Empty", 0, set()), seed
        assert h.group.next_deadline_s == inf
    assert stable_count > 50
