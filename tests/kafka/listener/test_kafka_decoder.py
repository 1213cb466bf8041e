"""The parser of Produce and Fetch survives corrupt input."""

import random
import socket

import pytest

from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import (
    FETCH,
    PRODUCE,
    batch,
    fetch_request,
    frame,
    produce_request,
    values,
)


@pytest.mark.long
def test_mutated_produce_and_fetch_requests_affect_only_their_connection(node, wire, topic):
    rng = random.Random(1)
    uuid = wire.metadata(topic, version=13).topics[0].topic_id
    wire.produce(topic, batch(b"first"))
    requests = [
        *(frame(PRODUCE, v, produce_request(t, batch(b"x"))) for v, t in ((9, topic), (13, uuid))),
        *(
            frame(FETCH, v, fetch_request(t) | {"session_epoch": 0, "min_bytes": 0})
            for v, t in ((12, topic), (18, uuid))
        ),
    ]
    for data in requests * 100:
        at = rng.randrange(12, len(data))
        noise = bytes(rng.choices(b"\x00\x01\x7f\x80\xff", k=rng.randrange(6)))
        body = data[4:at] + noise + data[at + rng.randrange(6) :]
        with connect(node) as other:
            other.socket.sendall(len(body).to_bytes(4) + body)
            other.socket.shutdown(socket.SHUT_WR)
            other.is_closed()
    assert values(wire.fetch(topic))[0] == b"first"
    assert "panicked" not in node.log
