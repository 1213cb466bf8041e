"""The server-side assignors are complete, balanced and sticky."""

import random

import pytest
from msgspec.structs import replace

from sprawl.delivery.groups.memberships import Member, Partition, TopicMetadata
from sprawl.kafka.groups.assignors import ASSIGNORS, assign_range, assign_uniform


def member(name, topics, **fields):
    timeouts = {"session_timeout_s": 1, "rebalance_timeout_s": 1}
    return Member(member_id=name, topics=frozenset(topics), **timeouts, **fields)


def random_topics(rng):
    return {name: TopicMetadata(ord(name), rng.randrange(1, 20)) for name in "tuvw"}


def with_targets(members, targets):
    return [replace(one, target=frozenset(targets[one.member_id])) for one in members]


@pytest.mark.parametrize("assignor", ASSIGNORS)
def test_each_partition_goes_to_one_subscriber(assignor):
    rng, members = random.Random(1), []
    for step in range(200):
        topics = random_topics(rng)
        members = rng.sample(members, min(len(members), rng.randrange(8)))
        members.append(member(f"m{step}", rng.sample("tuvwx", rng.randrange(5))))
        targets = ASSIGNORS[assignor](members, topics)
        members = with_targets(members, targets)
        assert sorted(one for found in targets.values() for one in found) == [
            Partition(name, topic_id, number)
            for name, (topic_id, count) in topics.items()
            if any(name in one.topics for one in members)
            for number in range(count)
        ]
        for one in members:
            held = {partition.topic for partition in one.target}
            assert held <= one.topics
            rivals = [len(other.target) for other in members if held & other.topics]
            assert assignor == "range" or all(len(one.target) <= load + 1 for load in rivals)


def test_uniform_moves_only_what_a_new_or_departed_member_requires():
    rng, members = random.Random(1), []
    topics = random_topics(rng)
    total = sum(topic.partitions_count for topic in topics.values())
    for step in range(100):
        if is_leaving := len(members) > 1 and rng.random() < 0.4:
            members.pop(rng.randrange(len(members)))
        else:
            members.append(member(f"m{step}", topics))
        after = with_targets(members, assign_uniform(members, topics))
        moved = sum(len(old.target - new.target) for old, new in zip(members, after, strict=True))
        assert moved == (0 if is_leaving or not step else total // len(members))
        members = after


def test_range_co_partitions_topics_in_the_order_of_instance_ids():
    members = [member("a", "tu", instance_id="2"), member("b", "tu", instance_id="1")]
    targets = assign_range(members, {"t": TopicMetadata(1, 3), "u": TopicMetadata(2, 3)})
    assert targets["a"] == [Partition("t", 1, 2), Partition("u", 2, 2)]
