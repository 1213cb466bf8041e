"""The request decoder agrees with kio on every advertised API and survives corrupt input."""

import random
import socket
from contextlib import suppress

import pytest
from kio.index import load_request_schema
from kio.serial import entity_reader

from sprawl.kafka.codec import Decoder, fields_of
from sprawl.kafka.errors import ProtocolError
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import (
    FETCH,
    METADATA,
    PRODUCE,
    batch,
    fetch_request,
    frame,
    produce_request,
    values,
)

SAMPLES = {"string": "é", "bytes": b"\xff", "bool": True, "int8": -2, "int32": 7, "int64": 2**40}


def sample(struct):
    fields = {}
    for field in fields_of(struct):
        value = sample(field.kind) if isinstance(field.kind, type) else SAMPLES.get(field.kind)
        if value is not None and not field.is_tagged:
            fields[field.name] = [value, value] if field.is_array else value
    return fields


def test_valid_and_mutated_requests(wire):
    rng = random.Random(1)
    for api in wire.call(18, 3, {}).api_keys[FETCH + 1 :]:
        for version in range(api.min_version, api.max_version + 1):
            schema = load_request_schema(api.api_key, version)
            data = frame(api.api_key, version, sample(schema))[4:]
            _, start = entity_reader(schema.__header_schema__)(data, 0)
            assert Decoder(data).body() == entity_reader(schema)(data, start)[0]
            for _ in range(100):
                at = rng.randrange(4, len(data))
                noise = bytes(rng.choices(b"\x00\x01\x7f\x80\xff", k=rng.randrange(6)))
                with suppress(ProtocolError):
                    Decoder(data[:at] + noise + data[at + rng.randrange(6) :]).body()


def test_unknown_tagged_fields_are_skipped():
    data = frame(METADATA, 9, {})[4:]
    assert Decoder(data[:-1] + b"\x01\x63\x02ab").body() == Decoder(data).body()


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
