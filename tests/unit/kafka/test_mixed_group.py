"""The conversion of running groups, and classic members in a consumer group."""

import random
import struct
from contextlib import suppress
from itertools import count

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from sprawl.delivery.groups.consumer_protocol import assigned_partitions, encode_assignment
from sprawl.delivery.groups.memberships import Member, Membership, Subscription, TopicMetadata
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.classic_group import ClassicGroup, Join
from sprawl.kafka.groups.consumer_group import Heartbeat
from sprawl.kafka.groups.members import Identity
from sprawl.kafka.groups.migration import downgrade, upgrade
from sprawl.kafka.groups.mixed_group import MixedGroup
from sprawl.kafka.rejection import Rejected

PARTITIONS, GENERATION = set(range(6)), 7
TIMEOUTS = {"session_timeout_s": 60, "rebalance_timeout_s": 30, "topics": frozenset("t")}


def look_up(names, _):
    return dict.fromkeys(names, TopicMetadata(1, len(PARTITIONS)))


def assignment(numbers):
    return encode_assignment((("t", one) for one in numbers), b"\0\1")


def classic_member(name, owned=(), assigned=None, protocol="range", **fields):
    # Version 1 of a subscription: the topics, null user data and the owned partitions.
    metadata = struct.pack(">HIH1si", 1, 1, 1, b"t", -1) + assignment(owned)[2:-4]
    fields["assignment"] = b"" if assigned is None else assignment(assigned)
    return Member(member_id=name, protocols={protocol: metadata}, **TIMEOUTS, **fields)


def classic_group(*members, protocol="range"):
    return Membership("g", "Stable", GENERATION, "consumer", protocol, members=members)


def restore(stored):
    return MixedGroup(stored, 0, map(str, count()).__next__, look_up)


def code_of(call, *arguments):
    with pytest.raises(Rejected) as raised:
        call(*arguments)
    return raised.value.code


class ClassicClient:
    """Takes one step of its protocol at a time. An eager one revokes everything to rejoin."""

    def __init__(self, name, consuming=(), *, is_eager=False):
        self.name, self.consuming, self.is_eager = name, set(consuming), is_eager
        self.generation, self.next = GENERATION, "heartbeat" if consuming else "join"

    @property
    def identity(self):
        return Identity(self.name, None, self.generation)

    def step(self, group, now_s=0):
        try:
            if self.next == "join":
                self.consuming = set() if self.is_eager else self.consuming
                request = Join(classic_member(self.name, self.consuming), "consumer")
                self.generation, self.next = group.join(request, now_s).generation, "sync"
            elif self.next == "sync":
                reply = group.sync(self.identity, ("consumer", "range"), now_s)
                numbers = {one for _, one in assigned_partitions(reply.assignment, {"t": 99})}
                self.next = "join" if self.consuming - numbers else "heartbeat"
                self.consuming = numbers
            else:
                group.classic_heartbeat(self.identity, now_s)
        except Rejected as error:
            if error.code != ErrorCode.rebalance_in_progress:
                raise
            self.next = "join"


class ConsumerClient:
    def __init__(self, name, instance_id=None):
        self.name, self.instance_id, self.consuming, self.epoch = name, instance_id, set(), 0

    @property
    def identity(self):
        return Identity(self.name, None, self.epoch)

    def step(self, group, now_s=0):
        fields = {"subscription": Subscription(frozenset("t")), "epoch": self.epoch, **TIMEOUTS}
        member = Member(member_id=self.name, instance_id=self.instance_id, **fields)
        reply = group.heartbeat(Heartbeat(member, {(1, one) for one in self.consuming}), now_s)
        self.epoch = reply.epoch
        if reply.assigned is not None:
            self.consuming = {one.number for one in reply.assigned}


def upgraded(*, is_eager=False):
    """Return a converted group, its two classic clients and the client that converted it."""
    halves = {"a": {0, 1, 2}, "b": {3, 4, 5}}
    members = [classic_member(name, assigned=numbers) for name, numbers in halves.items()]
    group, new = restore(upgrade(classic_group(*members), look_up)), ConsumerClient("c")
    new.step(group)
    return group, [*(ClassicClient(*one, is_eager=is_eager) for one in halves.items()), new]


def settle(group, clients):
    for _ in range(12):
        for client in clients:
            client.step(group)
    assert group.state == "Stable"
    assert sorted(one for client in clients for one in client.consuming) == sorted(PARTITIONS)


@pytest.mark.parametrize("seed", range(12))
def test_no_partition_has_two_consumers_through_joins_leaves_and_failovers(seed):
    draw = random.Random(seed)
    group, clients = upgraded(is_eager=seed % 2 == 0)
    stored = group.snapshot()
    for step in range(150):
        if (chance := draw.random()) < 0.05:
            name = f"m{step}"
            classic = ClassicClient(name, is_eager=draw.random() < 0.5)
            clients.append(draw.choice([classic, ConsumerClient(name)]))
            clients[-1].step(group)
        elif chance < 0.1 and len(clients) > 1:
            group.leave(Identity(clients.pop(draw.randrange(len(clients))).name), 0)
        elif chance < 0.15:
            group = restore(msgpack.decode(msgpack.encode(stored), type=Membership))
        else:
            (client := draw.choice(clients)).step(group)
            group.check_commit(client.identity)
        if group.is_dirty:
            stored, group.is_dirty = group.snapshot(), False
        consumed = [one for client in clients for one in client.consuming]
        assert len(consumed) == len(set(consumed))
    settle(group, clients)


def test_an_upgrade_during_a_cooperative_rebalance_keeps_the_owned_partitions():
    before = classic_group(classic_member("a", owned=PARTITIONS), classic_member("b", owned={0}))
    group, new = restore(upgrade(before, look_up)), ConsumerClient("c")
    new.step(group)
    assert not new.consuming and not group.member("b").assigned
    settle(group, [ClassicClient("a", PARTITIONS), ClassicClient("b"), new])


def test_a_classic_member_gets_the_error_codes_of_its_protocol():
    group, (first, _, new) = upgraded()
    group.check_commit(first.identity, has_member_epoch=False)
    stale = first.identity._replace(generation=1)
    assert code_of(group.check_commit, stale) == ErrorCode.illegal_generation
    assert code_of(group.classic_heartbeat, stale, 0) == ErrorCode.illegal_generation
    assert code_of(group.classic_heartbeat, new.identity, 0) == ErrorCode.unknown_member_id
    other = Join(classic_member("", protocol="other"), "consumer")
    assert code_of(group.join, other, 0) == ErrorCode.inconsistent_group_protocol
    reply = group.join(Join(classic_member(""), "consumer", requires_id=True), 0)
    assert reply.error == ErrorCode.member_id_required and group.members_count == 3


def test_a_classic_member_that_does_not_rejoin_is_removed_after_its_rebalance_timeout():
    group, (first, *_) = upgraded()
    for now_s in (1, 20):
        with suppress(Rejected):
            group.classic_heartbeat(first.identity, now_s)
    assert group.next_deadline_s == 31
    group.expire(31)
    assert group.member("a") is None and group.members_count == 2


def test_a_static_member_keeps_its_partitions_in_both_directions():
    before = classic_group(
        classic_member("a", assigned={0, 2, 4}, instance_id="i"),
        classic_member("b", assigned={1, 3, 5}),
    )
    group, new = restore(upgrade(before, look_up)), ConsumerClient("c", "i")
    new.step(group)
    assert new.consuming == {0, 2, 4} and group.member("a") is None
    reply = group.join(Join(classic_member("", instance_id="i"), "consumer"), 0)
    assert {one.number for one in group.member(reply.member_id).assigned} == {0, 2, 4}
    assert group.can_downgrade


def test_a_downgrade_fences_no_member():
    group, (first, second, new) = upgraded(is_eager=True)
    for _ in range(2):
        first.step(group)
    group.leave(Identity(new.name), 0)
    assert not group.can_downgrade
    settle(group, [first, second])
    assert group.can_downgrade
    classic = ClassicGroup(downgrade(group.snapshot()), 0, str, look_up)
    for client in (first, second):
        classic.check_commit(client.identity, 0)
        assert code_of(classic.heartbeat, client.identity, 0) == ErrorCode.rebalance_in_progress
    for client in (first, second):
        classic.join(Join(classic_member(client.name), "consumer"), client.name, 0)
    assert [reply.generation for _, reply in classic.replies] == [first.generation + 1] * 2


@pytest.mark.parametrize("data", [assignment({0})[:-4] + b"\0\0\0\1x", b"custom"])
def test_a_group_whose_assignor_adds_data_is_not_upgraded(data):
    group = classic_group(replace(classic_member("a"), assignment=data), protocol="stream")
    assert code_of(upgrade, group, look_up) == ErrorCode.invalid_request
