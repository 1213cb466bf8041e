"""Incremental fetch sessions."""

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import KAFKA_REQUEST_ITEMS_MAX
from tests.support.kafka.nodes import connect, http
from tests.support.kafka.wire import FETCH, batch, topic_fields, values


def fetch(wire, version, topic, session=(0, 0), offsets=None, forgotten=()):
    wanted = [
        {"partition": number, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
        for number, offset in (offsets or {}).items()
    ]
    request = {
        "session_id": session[0],
        "session_epoch": session[1],
        "topics": [{**topic_fields(topic), "partitions": wanted}] if wanted else [],
        "forgotten_topics_data": [{**topic_fields(topic), "partitions": forgotten}],
    }
    return wire.call(FETCH, version, request)


def contents(response):
    assert not response.error_code
    partitions = (one for topic in response.responses for one in topic.partitions)
    return {one.partition_index: one.error_code or values(one) for one in partitions}


@pytest.mark.parametrize("version", [7, 12, 18])
def test_a_session_returns_only_the_partitions_that_changed(node, wire, name, version):
    http(node, "PUT", f"/v1/topics/{name}", json={"partitions": 3})
    topic = name if version < 13 else wire.metadata(name, version=12).topics[0].topic_id
    first = fetch(wire, version, topic, offsets={0: 0, 1: 0})
    assert contents(first) == {0: [], 1: []}
    epochs = iter(range(1, 99))

    def follow(**changes):
        return fetch(wire, version, topic, (first.session_id, next(epochs)), **changes)

    assert follow().responses == ()
    wire.produce(name, batch(b"x"), partition=1)
    assert contents(follow()) == contents(follow()) == {1: [b"x"]}
    assert contents(follow(offsets={1: 1, 2: 0})) == {2: []}
    wire.produce(name, batch(b"y"))
    assert contents(follow(forgotten=[0])) == {}
    http(node, "DELETE", f"/v1/topics/{name}")
    code = ErrorCode.unknown_topic_or_partition if version < 13 else ErrorCode.unknown_topic_id
    assert contents(follow()) == contents(follow()) == {1: code, 2: code}
    assert follow(forgotten=[1, 2]).session_id == 0


def test_a_request_that_does_not_continue_its_session_is_rejected(node, wire, topic):
    session = fetch(wire, 12, topic, offsets={0: 0}).session_id
    with connect(node) as other:
        errors = [
            fetch(other, 12, topic, (session, 1)),
            fetch(wire, 12, topic, (session ^ 1, 1)),
            fetch(wire, 12, topic, (session, 2)),
            fetch(wire, 13, topic, (session, 1)),
        ]
    assert [one.error_code.name for one in errors] == [
        "fetch_session_id_not_found",
        "fetch_session_id_not_found",
        "invalid_fetch_session_epoch",
        "fetch_session_topic_id_error",
    ]
    assert fetch(wire, 12, topic, (session, 1)).session_id == session
    assert fetch(wire, 12, topic, (session, -1), {0: 0}).session_id == 0
    assert fetch(wire, 12, topic, (session, 2)).error_code == ErrorCode.fetch_session_id_not_found


@pytest.mark.long
def test_a_session_cannot_outgrow_a_request(wire, topic):
    half = KAFKA_REQUEST_ITEMS_MAX // 2
    session = fetch(wire, 12, topic, offsets=dict.fromkeys(range(half), 0)).session_id
    grown = fetch(wire, 12, topic, (session, 1), dict.fromkeys(range(half, 2 * half), 0))
    assert session
    assert grown.error_code == ErrorCode.fetch_session_id_not_found
