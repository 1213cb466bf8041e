"""A node that was replaced during a pause does not respond from its old state."""

import signal
from contextlib import ExitStack
from datetime import timedelta

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import deploy, wait_for_balance
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import FETCH, batch, fetch_request
from tests.support.nodes.cluster import until_all_vote
from tests.support.polling import until

OFFSET_COMMIT, OFFSET_FETCH, JOIN_GROUP, HEARTBEAT, SYNC_GROUP = 8, 9, 11, 12, 14
TOPICS = [{"name": "t", "partitions": [{"committed_offset": 2}], "partition_indexes": [0]}]


def accepting_node(nodes, request):
    """Return the node whose response to ``request(wire)`` has no error, and that response."""

    def attempt():
        for node in nodes:
            with connect(node) as wire:
                if not (response := request(wire)).error_code:
                    return node, response
        return None

    return until(attempt)


def produce(wire):
    return wire.produce("t", batch(b"x"))


def join(wire):
    fields = {"session_timeout": timedelta(seconds=300), "protocols": [{"name": "p"}]}
    return wire.call(JOIN_GROUP, 0, {"group_id": "g", "protocol_type": "test", **fields})


def responses_after_pause(node, during_pause, *requests):
    """Queue each request at the paused node, so that it arrives with the news of the failover."""
    with ExitStack() as stack:
        wires = [stack.enter_context(connect(node)) for _ in requests]
        for wire in wires:
            wire.metadata()
        node._process.send_signal(signal.SIGSTOP)
        during_pause()
        sent = [(wire, wire.send(*one)) for wire, one in zip(wires, requests, strict=True)]
        node._process.send_signal(signal.SIGCONT)
        return [wire.receive(*one) for wire, one in sent]


@pytest.fixture
def nodes(tmp_path):
    with deploy(tmp_path, 3) as deployment:
        until_all_vote(deployment.nodes)
        # Otherwise the node that a test has found can hand over its slot before the pause.
        wait_for_balance(deployment)
        deployment.publish("t", ["x"])
        yield set(deployment.nodes)


@pytest.mark.long
def test_a_stale_leader_does_not_make_a_consumer_reset_its_offset(nodes):
    leader, result = accepting_node(nodes, produce)
    offset = result.base_offset + 2
    with connect(leader) as wire:
        until(lambda: wire.fetch("t", offset).error_code == ErrorCode.offset_out_of_range)
    (response,) = responses_after_pause(
        leader,
        lambda: accepting_node(nodes - {leader}, produce),
        (FETCH, 11, fetch_request("t", offset)),
    )
    partition = response.responses[0].partitions[0]
    # As the preferred leader, the node can catch up and lead again before it responds.
    leads_again = not partition.error_code and partition.high_watermark >= offset
    assert leads_again or partition.error_code == ErrorCode.not_leader_or_follower


@pytest.mark.long
def test_a_stale_coordinator_rejects_heartbeats_and_offset_fetches(nodes):
    _, joined = accepting_node(nodes, join)
    fields = {"group_id": "g", "member_id": joined.member_id, "topics": TOPICS}
    fields |= dict.fromkeys(
        ("generation_id", "generation_id_or_member_epoch"), joined.generation_id
    )
    accepting_node(nodes, lambda wire: wire.call(SYNC_GROUP, 1, fields))
    coordinator, _ = accepting_node(nodes, lambda wire: wire.call(HEARTBEAT, 1, fields))

    def commit(wire):
        return wire.call(OFFSET_COMMIT, 5, fields).topics[0].partitions[0]

    heartbeat, fetched = responses_after_pause(
        coordinator,
        lambda: accepting_node(nodes - {coordinator}, commit),
        (HEARTBEAT, 1, fields),
        (OFFSET_FETCH, 5, fields),
    )
    # The preferred leader can coordinate the group again before it responds, with the new offset.
    leads_again = not fetched.error_code and fetched.topics[0].partitions[0].committed_offset == 2
    assert leads_again or heartbeat.error_code == fetched.error_code == ErrorCode.not_coordinator
