"""Requests that span socket reads, and responses that refer to stored batches instead of copying."""

import random
import socket
from contextlib import ExitStack
from http.client import HTTPConnection
from json import load

import psutil
import pytest

from sprawl.limits import KAFKA_TURN_BYTES_MAX, MEMORY_BYTES_MIN, UNSENT_BYTES_MAX
from tests.support.api.tiers import metric
from tests.support.kafka.extended_records import fetch_all, produce, raw_batch
from tests.support.kafka.nodes import connect, evict, http, kafka_node
from tests.support.kafka.wire import (
    FETCH,
    PRODUCE,
    batch,
    batch_epochs,
    fetch_request,
    frame,
    produce_request,
    values,
)
from tests.support.polling import until

GZIP = 1
# Around the sizes from which a request is read in place, and of the shared read buffer.
SIZES = (10, 40_000, 900_000, 100, 300_000, 33_000, 700_000)


def test_shared_copied_and_re_encoded_batches_are_the_same_from_every_tier(node, wire, topic):
    data = random.Random(1).randbytes
    expected = []
    for codec in (0, GZIP):
        for size in (10, 5_000):
            for hidden in ([], [(b"\x03", b"text/x")], [(b"", b"sprawl-delay=1")]):
                records = [(b"k", data(size), [(b"h", b"v")]) for _ in range(2)]
                last = (*records[1][:2], records[1][2] + hidden)
                produce(node, topic, raw_batch([records[0], last], codec=codec))
                expected += records
    for _ in ("memory", "disk"):
        assert fetch_all(node, topic) == expected
        assert fetch_all(node, topic, 7) == expected[7:]
        fetched = wire.fetch(topic, version=12)
        assert values(fetched) == [value for _, value, _ in expected]
        assert set(batch_epochs(fetched)) == {wire.leader_epoch(topic)}
        evict(node, topic)


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_full_responses_serve_the_partitions_in_turn(node, wire, name, is_on_disk):
    http(node, "PUT", f"/v1/topics/{name}", json={"partitions": 7})
    for number in [*range(7)] * 3:
        wire.produce(name, batch(b"x" * 3_000), partition=number)
    if is_on_disk:
        evict(node, name)
    offsets, served = dict.fromkeys(range(7), 0), []
    for _ in range(21):
        wanted = [
            {"partition": number, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
            for number, offset in offsets.items()
        ]
        request = {"max_bytes": 4_000, "topics": [{"topic": name, "partitions": wanted}]}
        partitions = wire.call(FETCH, 11, request).responses[0].partitions
        (one,) = (one for one in partitions if one.records)
        offsets[one.partition_index] += len(values(one))
        served.append(one.partition_index)
    assert sorted(served[:7]) == list(range(7))
    assert served == served[:7] * 3


def send_in_pieces(connection, data, seed):
    sizes = random.Random(seed)
    while data:
        size = sizes.choice((1, 3, 1_000, 50_000, 400_000))
        connection.sendall(data[:size])
        data = data[size:]


def test_pipelined_produce_requests_may_be_split_anywhere(node, wire, topic):
    payloads = [random.Random(size).randbytes(size) for size in SIZES]
    requests = (frame(PRODUCE, 8, produce_request(topic, batch(one))) for one in payloads)
    send_in_pieces(wire.socket, b"".join(requests), 1)
    responses = [wire.receive(PRODUCE, 8, 0).responses[0].partition_responses[0] for _ in SIZES]
    assert [one.base_offset for one in responses] == list(range(len(SIZES)))
    assert [value for _, value, _ in fetch_all(node, topic)] == payloads
    until(lambda: metric(node, "sprawl_buffered_bytes") == 0)


def test_large_http_requests_may_be_split_anywhere(node, topic):
    payloads = [random.Random(size).randbytes(size) for size in SIZES]
    connection = HTTPConnection(node.url.removeprefix("http://"), timeout=60)
    for offset, payload in enumerate(payloads):
        connection.putrequest("POST", f"/v1/topics/{topic}/messages")
        connection.putheader("Content-Length", str(len(payload)))
        connection.endheaders()
        send_in_pieces(connection.sock, payload, offset)
        assert load(connection.getresponse())["offset"] == offset
    # The connection's other callbacks must still arrive after its switch to buffered reads.
    connection.sock.sendall(b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: a\r\n")
    connection.sock.sendall(b"Content-Length: 500000\r\n\r\n" + bytes(200_000))
    until(lambda: metric(node, "sprawl_buffered_bytes") > 200_000)
    connection.close()
    until(lambda: metric(node, "sprawl_buffered_bytes") == 0)
    assert [value for _, value, _ in fetch_all(node, topic)] == payloads


@pytest.mark.long
def test_stalled_consumers_do_not_pin_the_memory_tier(tmp_path):
    """Each consumer's batches are spread over the whole tier, which is then overwritten."""
    wanted, filler = b"w" * 250_000, batch(b"f" * 700_000)
    count = KAFKA_TURN_BYTES_MAX // len(wanted) - 1
    settings = {"storageType": "memory", "memoryMaxSize": MEMORY_BYTES_MIN + (4 << 20)}
    with kafka_node(tmp_path, **settings) as node, connect(node) as wire, ExitStack() as stack:
        (process,) = (p for p in psutil.Process().children() if str(tmp_path) in str(p.cmdline()))
        wire.metadata("t", "filler")
        stalled, before = [], 0
        for turn in range(12):
            for _ in range(count):
                assert not wire.produce("t", batch(wanted)).error_code
                assert not wire.produce("filler", filler).error_code
            consumer = stack.enter_context(connect(node))
            consumer.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            request = fetch_request("t", turn * count, max_bytes=KAFKA_TURN_BYTES_MAX)
            stalled.append((consumer, consumer.send(FETCH, 11, request)))
            consumer.socket.recv(1, socket.MSG_PEEK)
            if turn == 1:
                before = process.memory_info().rss
        unsent = metric(node, "sprawl_unsent_bytes")
        assert 0 < unsent <= UNSENT_BYTES_MAX
        # Pinned chunks would add 150 MiB.
        assert process.memory_info().rss - before < unsent + MEMORY_BYTES_MIN
        for consumer, sent in stalled:
            assert values(consumer.receive(*sent).responses[0].partitions[0]) == [wanted] * count
        until(lambda: metric(node, "sprawl_unsent_bytes") == 0)


@pytest.mark.medium
def test_a_consumer_that_half_closes_still_gets_its_large_response(node, wire, topic):
    payloads = [bytes([number]) * 500_000 for number in range(4)]
    for payload in payloads:
        wire.produce(topic, batch(payload))
    request = fetch_request(topic, 0, max_bytes=KAFKA_TURN_BYTES_MAX)
    with connect(node) as consumer:
        consumer.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        # Reading this response enlarges the node's send buffer.
        consumer.call(FETCH, 11, request)
        sent = consumer.send(FETCH, 11, request)
        consumer.socket.recv(1, socket.MSG_PEEK)
        consumer.socket.shutdown(socket.SHUT_WR)
        # The node closes the connection during these round trips.
        for _ in range(3):
            wire.metadata(topic)
        assert values(consumer.receive(*sent).responses[0].partitions[0]) == payloads
        assert consumer.socket.recv(1) == b""
