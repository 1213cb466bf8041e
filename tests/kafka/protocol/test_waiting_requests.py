"""Requests that wait for a rebalance or for their client do not stop other clients."""

import struct
from contextlib import ExitStack

import pytest

from sprawl.limits import ACTIVE_REQUEST_BYTES_MAX, BODY_BYTES_MAX, GROUP_MEMBERS_MAX, KIB, MIB
from tests.kafka.groups.client import DESCRIBE, JOIN, SYNC
from tests.kafka.protocol.client import Client
from tests.support.api.tiers import metric
from tests.support.kafka.nodes import connect, http, kafka_node
from tests.support.kafka.wire import METADATA, batch, frame, padded
from tests.support.polling import until

pytestmark = pytest.mark.long


def start_joins(stack, client, count, metadata):
    """Add members to a group whose first member does not rejoin, and return their connections."""
    assert client.member
    wires = [stack.enter_context(connect(client.node)) for _ in range(count)]
    for wire in wires:
        wire.send(JOIN, 3, client.join(metadata))
    with connect(client.node) as wire:
        fields = {"groups": [client.name]}
        until(lambda: len(wire.call(DESCRIBE, 4, fields).groups[0].members) == count + 1)
    return wires


def test_a_thousand_consumers_join_together(client):
    names = [b"company.orders.region-%02d" % number for number in range(30)]
    topics = b"".join(len(name).to_bytes(2) + name for name in names)
    subscription = struct.pack(">hi", 0, len(names)) + topics + bytes(4)
    with ExitStack() as stack:
        wires = start_joins(stack, client, GROUP_MEMBERS_MAX - 1, subscription)
        leader = client.call("join_group", 3, client.join(subscription) | client.member)
        group = client.member | {"generation_id": leader.generation_id}
        for wire in wires:
            wire.send(SYNC, 3, group | {"member_id": wire.receive(JOIN, 3, 0).member_id})
        share = bytes(2 * KIB)
        assignments = [{"member_id": one.member_id, "assignment": share} for one in leader.members]
        assert not client.call("sync_group", 3, group | {"assignments": assignments}).error_code
        assert {wire.receive(SYNC, 3, 1).assignment for wire in wires} == {share}


def test_large_waiting_joins_delay_no_request(brokers):
    node, size, count = brokers[0], 1_000_000, 12
    with ExitStack() as stack:
        for _ in range(ACTIVE_REQUEST_BYTES_MAX // (size * count) + 2):
            client = until(lambda: (one := Client(brokers)).coordinator() is node and one)
            start_joins(stack, client, count, bytes(size))
        assert metric(node, "sprawl_buffered_bytes") == 0
        with connect(node) as wire:
            wire.socket.sendall(padded(frame(METADATA, 9, {}), BODY_BYTES_MAX))
            assert wire.receive(METADATA, 9, 0).brokers


def test_a_principal_cannot_use_the_share_of_another_at_the_same_address(secured):
    node, tokens = secured
    with ExitStack() as stack:

        def login(name):
            wire = stack.enter_context(connect(node))
            assert not wire.login(tokens[name]).error_code
            return wire

        join = Client([node]).join()
        assert not login("a").call(JOIN, 3, join).error_code
        for _ in range(150):
            # No group is charged for the padding. Sending stops when the socket is full.
            wire = login("a")
            wire.socket.send(padded(frame(JOIN, 3, join), MIB))
        other = login("b")
        assert not other.call(JOIN, 3, Client([node]).join(bytes(MIB))).error_code
        other.metadata("t")
        assert not other.produce("t", batch(bytes(8 * MIB))).error_code
        headers = {"Authorization": f"Bearer {tokens['b']}"}
        http(node, "POST", "/v1/topics/t/messages", content=bytes(8 * MIB), headers=headers)
        assert "closing the Kafka connection" not in node.log


def test_stalled_requests_time_out_when_others_need_their_memory(tmp_path):
    data = padded(frame(METADATA, 9, {}), BODY_BYTES_MAX)
    with kafka_node(tmp_path) as node, ExitStack() as stack:
        *stalled, wire = (stack.enter_context(connect(node)) for _ in range(3))
        for one in stalled:
            one.socket.sendall(data[:-1])
        until(lambda: metric(node, "sprawl_buffered_bytes") > 2 * BODY_BYTES_MAX)
        wire.socket.sendall(data)
        assert wire.receive(METADATA, 9, 0).brokers
        until(lambda: "timed out waiting for the rest of a request" in node.log)
