"""Offsets and memberships survive crashes, and a coordinator without a majority is fenced."""

import pytest
from confluent_kafka import KafkaException, TopicPartition

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import deploy, eventually, result
from tests.support.kafka.wire import Wire

pytestmark = pytest.mark.long


def try_commit(member, *position):
    try:
        return member.consumer.commit(offsets=[TopicPartition(*position)], asynchronous=False)
    except KafkaException:
        return None


@pytest.mark.parametrize("count", [1, 3])
def test_coordinator_crash_keeps_offsets_and_needs_no_rebalance(tmp_path, count):
    with deploy(tmp_path, count) as sprawl:
        topic = sprawl.topic(3)
        sprawl.commit("deleted", topic, 0, 1)
        result(sprawl.admin().delete_consumer_groups(["deleted"]))
        members = [sprawl.member("g", topic) for _ in range(3)]
        eventually(lambda: all(len(one.owned) == 1 for one in members), *members)
        before, coordinator = sprawl.group("g"), sprawl.coordinator("g")
        eventually(lambda: try_commit(members[0], topic, 0, 7, "note"))
        coordinator.kill()
        if count == 1:
            coordinator.start()

        for member in members:
            eventually(lambda member=member: try_commit(member, topic, 1, 2), *members)
        found, after = sprawl.committed("g", topic), sprawl.group("g")
        assert (found.offset, found.metadata) == (7, "note")
        assert (after["generation"], after["members"]) == (before["generation"], before["members"])

        sprawl.clients.close()
        for node in sprawl.nodes:
            node.stop()
        for node in sprawl.nodes:
            node.start(wait=False)
        for node in sprawl.nodes:
            node.wait_until_ready()
        assert [one["name"] for one in sprawl.get("/v1/consumer-groups")["groups"]] == ["g"]
        assert sprawl.committed("g", topic).metadata == "note"


def test_leadership_transfer_during_a_rebalance(tmp_path):
    with deploy(tmp_path, 3) as sprawl:
        topic = sprawl.topic(2)
        first = sprawl.member("g", topic)
        eventually(lambda: first.owned, first)
        # The join waits until the first member is polled again.
        second = sprawl.member("g", topic)
        eventually(lambda: sprawl.group("g")["members_count"] == 2, second)
        old = sprawl.coordinator("g")
        assert sprawl.call("POST", f"/v1/cluster/members/{old.settings['nodeId']}:drain").is_success
        eventually(lambda: sprawl.coordinator("g") is not old, second)
        assert commit_at(old, topic, 9) == ErrorCode.not_coordinator
        eventually(lambda: len(first.owned) == len(second.owned) == 1, first, second)
        assert first.owned != second.owned


def commit_at(node, topic, offset):
    """Send a commit to one node, whether or not it is the coordinator."""
    topics = [{"name": topic, "partitions": [{"committed_offset": offset}]}]
    with Wire(node.settings["kafkaPort"]) as wire:
        return (
            wire.call(8, 8, {"group_id": "g", "topics": topics}).topics[0].partitions[0].error_code
        )


def test_only_a_coordinator_with_a_majority_acknowledges_commits(tmp_path):
    with deploy(tmp_path, 3) as sprawl:
        topic = sprawl.topic()
        sprawl.commit("g", topic, 0, 1)
        sprawl.clients.close()

        def sole_acceptor():
            codes = [commit_at(node, topic, 2) for node in sprawl.nodes]
            expected = [ErrorCode.none, ErrorCode.not_coordinator, ErrorCode.not_coordinator]
            return sorted(codes) == expected and sprawl.nodes[codes.index(ErrorCode.none)]

        old = eventually(sole_acceptor)
        others = [node for node in sprawl.nodes if node is not old]
        for node in others:
            node.kill()
        retry = ErrorCode.not_coordinator, ErrorCode.coordinator_not_available
        assert commit_at(old, topic, 99) in retry

        old.kill()
        for node in others:
            node.start(wait=False)
        for node in others:
            node.wait_until_ready()
        assert sprawl.group("g")["partitions"][0]["committed_offset"] == 2
        old.start()
        others[0].stop()
        assert sprawl.group("g")["partitions"][0]["committed_offset"] == 2
