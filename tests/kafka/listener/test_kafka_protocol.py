"""Exact responses to valid, rejected and malformed requests."""

import struct
import time
from datetime import timedelta

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import KAFKA_REQUEST_BYTES_MAX
from tests.support.api.keyed_publishes import keyed_batch
from tests.support.api.tiers import to_disk
from tests.support.kafka.nodes import connect, http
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
from tests.support.polling import until


def test_every_version_matches_the_published_schema(wire, topic):
    uuid = wire.metadata(topic, version=13).topics[0].topic_id
    for offset, version in enumerate(range(3, 14)):
        sent = wire.produce(topic if version < 13 else uuid, batch(b"x"), version=version)
        assert sent.base_offset == offset
    for version in range(4, 19):
        fetched = wire.fetch(topic if version < 13 else uuid, 9, version=version)
        assert (values(fetched), fetched.high_watermark) == ([b"x", b"x"], 11)
    for version in range(1, 7):
        assert [wire.offset(topic, at, version).offset for at in (-2, -1)] == [0, 11]
    for version in range(2, 5):
        assert wire.epoch_end(topic, wire.leader_epoch(topic), version=version).end_offset == 11
    for version in range(3):
        [broker] = wire.call(60, version, {}).brokers
    for version in range(14):
        assert (
            wire.metadata(topic, version=version).topics[0].partitions[0].leader_id
            == broker.broker_id
        )
        assert topic in [one.name for one in wire.metadata(version=version).topics]
    assert len({wire.call(22, version, {}).producer_id for version in range(6)}) == 6


def test_newer_clients_get_the_supported_versions(wire):
    wire.socket.sendall(struct.pack(">ihhih", 10, 18, 99, 7, -1))
    response = wire.receive(18, 0, 7)
    assert response.error_code == ErrorCode.unsupported_version
    assert {api.api_key for api in response.api_keys} >= {18, 24, 25, 26, 28}


@pytest.mark.parametrize("codec", range(5))
def test_batches_are_returned_as_they_were_sent(wire, topic, codec):
    sent = batch(b"a" * 200, None, codec=codec)
    assert not wire.produce(topic, sent).error_code
    stored = sent[:12] + wire.leader_epoch(topic).to_bytes(4) + sent[16:]
    assert [wire.fetch(topic, offset).records for offset in (0, 1)] == [stored, stored]


def test_a_fetch_inside_a_batch_never_returns_deleted_records(wire, topic):
    wire.produce(topic, batch(b"a", b"b", b"c"))
    wire.produce(topic, batch(b"d", b"e"))
    deleted = {"name": topic, "partitions": [{"partition_index": 0, "offset": 1}]}
    response = wire.call(21, 2, {"topics": [deleted], "timeout": timedelta(seconds=30)})
    assert response.topics[0].partitions[0].low_watermark == 1
    found = [b"".join(values(wire.fetch(topic, offset))) for offset in range(1, 5)]
    assert found == [b"bcde", b"cde", b"de", b"de"]


@pytest.mark.long
def test_a_fetch_inside_a_batch_never_returns_expired_records(node, wire, topic):
    messages = [{"payload": "a", "ttl_s": 1}, {"payload": "b"}, {"payload": "c"}]
    content_type = {"Content-Type": "application/vnd.sprawl.messages+json"}
    http(
        node,
        "POST",
        f"/v1/topics/{topic}/messages",
        json={"messages": messages},
        headers=content_type,
    )
    until(lambda: values(wire.fetch(topic)) == [b"b", b"c"], "the first record expires")
    assert values(wire.fetch(topic, 2)) == [b"c"]


def test_pipelined_responses_keep_their_order(wire, topic):
    sent = []
    for acks in (-1, 0, 1) * 50:
        request = wire.send(PRODUCE, 8, produce_request(topic, batch(bytes(3_000)), acks=acks))
        sent.append(request if acks else wire.send(METADATA, 9, {"topics": []}))
    sent.append(wire.send(FETCH, 11, fetch_request(topic)))
    responses = [wire.receive(*request) for request in sent]
    assert len(values(responses[-1].responses[0].partitions[0])) == 150


def test_a_client_that_reads_late_gets_every_response(wire, topic):
    wire.produce(topic, batch(bytes(5_000_000)))
    for request in [wire.send(FETCH, 11, fetch_request(topic)) for _ in range(4)]:
        assert values(wire.receive(*request).responses[0].partitions[0]) == [bytes(5_000_000)]


def test_fetch_waits_for_min_bytes_and_respects_max_bytes(node, wire, topic):
    request = wire.send(FETCH, 11, fetch_request(topic, wait_s=200, min_bytes=500))
    for value in (b"a", bytes(500)):
        http(node, "POST", f"/v1/topics/{topic}/messages", content=value)
    assert values(wire.receive(*request).responses[0].partitions[0]) == [b"a", bytes(500)]
    assert values(wire.fetch(topic, max_bytes=200)) == [b"a"]
    assert values(wire.fetch(topic, 1, max_bytes=1)) == [bytes(500)]
    assert wire.fetch(topic, 2, wait_s=0.01).records == b""


def test_list_offsets_searches_by_record_timestamp(wire, topic):
    now_ms = int(time.time() * 1000)
    for timestamp in (1_000, 3_000, 2_000, now_ms):
        wire.produce(topic, batch(b"x", timestamp=timestamp))
    found = [wire.offset(topic, at) for at in (0, 2_000, now_ms, now_ms + 1, 2**63 - 1)]
    expected = [(0, 1_000), (1, 3_000), (3, now_ms), (-1, -1), (-1, -1)]
    assert [(one.offset, one.timestamp) for one in found] == expected


def test_rejected_requests_store_nothing(node, wire, topic):
    http(node, "PUT", f"/v1/topics/{topic}", json={"max_message_bytes": 1024})
    good = batch(b"x")
    missing = wire.metadata("missing", allow_auto_topic_creation=False).topics[0]
    for result, expected in (
        (missing, "unknown_topic_or_partition"),
        (wire.metadata("a..b").topics[0], "invalid_topic_exception"),
        (wire.produce("missing", good), "unknown_topic_or_partition"),
        (wire.produce(topic, good, partition=1), "unknown_topic_or_partition"),
        (wire.produce(topic, good, acks=2), "invalid_required_acks"),
        (wire.produce("missing", good, acks=2), "unknown_topic_or_partition"),
        (wire.produce(topic, good, partition=1, acks=2), "unknown_topic_or_partition"),
        (wire.produce(topic, good[:-1], acks=2), "invalid_record"),
        (wire.produce(topic, good + good, acks=2), "invalid_record"),
        (wire.produce(topic, good[:-1] + b"!", acks=2), "invalid_required_acks"),
        (wire.produce(topic, good[:-1] + b"!"), "corrupt_message"),
        (wire.produce(topic, good[:-1]), "invalid_record"),
        (wire.produce(topic, good + good), "invalid_record"),
        (wire.produce(topic, None), "invalid_record"),
        (wire.produce(topic, batch(bytes(1025))), "message_too_large"),
        (wire.fetch(topic, 1), "offset_out_of_range"),
        (wire.fetch(topic, -1), "offset_out_of_range"),
        (wire.fetch(">"), "unknown_topic_or_partition"),
    ):
        assert result.error_code.name == expected
    assert wire.offset(topic, -1).offset == 0


def test_sequences_are_deduplicated_ordered_and_fenced(wire, topic):
    sent = [(0, 0), (0, 1), (0, 0), (0, 3), (1, 0), (0, 2)]
    results = [wire.produce(topic, batch(b"x", producer=(7, *one))) for one in sent]
    outcomes = [one.error_code.name if one.error_code else one.base_offset for one in results]
    assert outcomes == [0, 1, 0, "out_of_order_sequence_number", 2, "invalid_producer_epoch"]


@pytest.mark.medium
def test_a_retry_is_recognized_after_thousands_of_other_producers(node, wire, topic):
    retried = batch(b"x", producer=(0, 0, 0))
    assert wire.produce(topic, retried).base_offset == 0
    others = b"".join(batch(b"y", producer=(number, 0, 0)) for number in range(1, 6_000))
    headers = {"Content-Type": "application/x-sprawl-batch"}
    path = f"/v1/topics/{topic}/messages?partition=0"
    http(node, "POST", path, content=others, headers=headers)
    assert wire.produce(topic, retried).base_offset == 0
    assert wire.produce(topic, batch(b"z")).base_offset == 6_000


@pytest.mark.medium
def test_a_batch_waits_for_the_disk_lookup_of_its_idempotency_key(node, wire, topic):
    assert wire.produce(topic, keyed_batch("k")).base_offset == 0
    to_disk(node, topic)
    assert [wire.produce(topic, keyed_batch(key)).base_offset for key in "kl"] == [0, 1]


@pytest.mark.parametrize("retried", [(0, 1, 2), (1, 2)], ids=["leader changed", "state expired"])
def test_an_unknown_producer_starts_with_its_oldest_pending_batch(wire, topic, retried):
    def produce(sequence):
        return wire.produce(topic, batch(bytes([sequence]), producer=(7, 0, sequence))).error_code

    assert produce(1).retriable
    assert produce(2) == ErrorCode.out_of_order_sequence_number
    assert not any(map(produce, retried))
    assert b"".join(values(wire.fetch(topic))) == bytes(retried)


def test_a_batch_cannot_overtake_a_rejected_first_batch(wire, name):
    first, second = (batch(b"x", producer=(7, 0, sequence)) for sequence in (0, 1))
    assert wire.produce(name, first).error_code.retriable
    wire.metadata(name)
    assert wire.produce(name, second).error_code == ErrorCode.out_of_order_sequence_number
    assert [wire.produce(name, one).base_offset for one in (first, second)] == [0, 1]


MALFORMED = {
    "negative size": b"\xff\xff\xff\xff",
    "huge size": b"\x7f\xff\xff\xff",
    "empty": bytes(4),
    "http": b"GET / HTTP/1.1\r\n\r\n",
    "large metadata": struct.pack(">ih", KAFKA_REQUEST_BYTES_MAX + 1, METADATA),
    "unknown api": struct.pack(">ihhih", 10, 999, 0, 0, -1),
    "old produce": struct.pack(">ihhih", 10, PRODUCE, 2, 0, -1),
    "truncated fetch": struct.pack(">ihhih", 10, FETCH, 11, 0, -1),
    "huge produce array": frame(PRODUCE, 8, {})[:-4] + b"\x7f\xff\xff\xff",
    "huge metadata array": frame(METADATA, 1, {})[:-4] + b"\x7f\xff\xff\xff",
    "rejected acks=0": frame(PRODUCE, 8, produce_request("missing", batch(b"x"), acks=0)),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_bad_frame_closes_only_its_connection(node, wire, topic, case):
    with connect(node) as other:
        other.socket.sendall(
            frame(PRODUCE, 8, produce_request(topic, batch(b"x"))) + MALFORMED[case]
        )
        assert other.receive(PRODUCE, 8, 0).responses[0].partition_responses[0].base_offset == 0
        assert other.is_closed()
    assert values(wire.fetch(topic)) == [b"x"]


def test_concurrent_clients_create_and_list_many_topics(node, wire, name):
    names = [f"{name}.{number}" for number in range(5)]
    with connect(node) as other:
        request = other.send(METADATA, 9, {"topics": [{"name": one} for one in names]})
        topics = wire.metadata(*names).topics + other.receive(*request).topics
    assert [len(one.partitions) for one in topics] == [1] * 10
    assert http(node, "GET", f"/v1/topics/{names[0]}")["config"]["partitioner"] == "murmur2"
    assert len(wire.metadata(*(f".{number}" for number in range(300))).topics) == 300
