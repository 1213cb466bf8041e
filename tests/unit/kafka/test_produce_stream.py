"""A streamed Produce request has the same response as a buffered one, also after mutations."""

import random
from unittest.mock import Mock

import pytest
from kio.index import load_request_schema

from sprawl._native import Engine, KafkaConnection
from sprawl.kafka.codec import encode_frame
from sprawl.kafka.login import Login
from sprawl.limits import HEAD_BYTES_MAX, KAFKA_TURN_BYTES_MAX, MIB
from tests.support.kafka.wire import PRODUCE, batch, produce_batches

NOW_NS = 1_800_000_000 * 10**9
PADDING = bytes(KAFKA_TURN_BYTES_MAX)


def connect():
    """Return a connection to a new engine."""
    engine = Engine(
        memory_bytes_max=16 * MIB,
        chunk_bytes=1 << 16,
        dedup_keys_max=10,
        topics_max=10,
        seed=1,
        node_id="a",
    )
    engine.topics.put("t", {"partitions": 2})
    connection = KafkaConnection(engine, "127.0.0.1")
    Login(None, connection, "127.0.0.1", Mock())
    return connection


def respond(*chunks):
    """Return a new engine's response to the request in ``chunks``, or None if it disconnects."""
    connection = connect()
    for chunk in (sum(map(len, chunks)).to_bytes(4), *chunks):
        response, *_, step = connection.receive(chunk, len(chunk), NOW_NS)
        while isinstance(step, int):
            response, *_, step = connection.receive(b"", 0, NOW_NS)
        if step is not None:
            return None
    assert not connection.buffered and not connection.is_streaming
    return response


def test_a_request_with_many_small_batches_takes_several_turns():
    fields = produce_batches("t", [(0, batch(b""))] * 20_000) | {"acks": 0}
    request = encode_frame(load_request_schema(PRODUCE, 9), {"request_api_version": 9}, fields)
    assert len(request) < KAFKA_TURN_BYTES_MAX / 2
    connection = connect()
    steps = [connection.receive(data, len(data), NOW_NS)[-1] for data in (request, b"")]
    assert steps == [0, None]


@pytest.mark.long
@pytest.mark.parametrize("version", [3, 9, 13])
def test_streaming_does_not_change_the_response(version):
    rng = random.Random(version)
    # Streaming starts after this client id.
    header = {"request_api_version": version, "client_id": "x" * (HEAD_BYTES_MAX - 10)}
    fields = produce_batches("t", [(0, batch(b"a")), (1, None), (1, batch(bytes(600)))])
    fields["topic_data"] *= 2
    valid = encode_frame(load_request_schema(PRODUCE, version), header, fields)[4:]
    assert respond(valid)
    for _ in range(500):
        at, cut = (rng.randrange(HEAD_BYTES_MAX, len(valid)) for _ in range(2))
        noise = bytes(rng.choices(b"\x00\x01\x7f\x80\xff", k=rng.randrange(4)))
        data = valid[:at] + noise + valid[at + rng.choice((0, len(noise))) :]
        assert respond(data) in (None, respond(data[:cut], data[cut:], PADDING))
