"""A leader that resumes after a pause receives requests for what its successor added."""

import itertools
import json
import signal
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import partial
from http.client import HTTPConnection

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.testing.ports import reserve_port
from tests.support.api.calls import DEADLINE_S, ask, payloads, publish, retry_unavailable, store
from tests.support.api.raw_http import chunked
from tests.support.api.subscriptions import subscribe
from tests.support.kafka.wire import Wire
from tests.support.nodes.sharded import partition_row, slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

_MESSAGES = "/v1/topics/t/messages"
_DELETE_RECORDS = 21
_OFFSET_OUT_OF_RANGE = 1
_UNKNOWN_TOPIC_OR_PARTITION = 3
_ALLOWED_STATUSES = {200, 201, 202, 204, 503, 504}
_WEBSOCKET_HEADERS = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Key": "A" * 22 + "==",
    "Sec-WebSocket-Version": "13",
}


@pytest.fixture
def cluster(nodes):
    """Four nodes with topic t, and subscription t, which is in the same slot."""
    made = []
    with ExitStack() as stack:
        for number in range(4):
            port = str(reserve_port(stack))
            made.append(nodes.make(f"n{number}", *made[:1], SPRAWL_KAFKA_PORT=port))
            made[-1].spawn()
        until_settled(made)
        store(made[0], "t", "0")
        subscribe(made[0], "t", name="t")
        yield made


def _leader_and_other(cluster):
    until_settled(cluster)
    name = until(lambda: partition_row(cluster[0], "t")["leader"])
    return sorted(cluster, key=lambda node: node.name != name)[:2]


def _name_led_by(node, prefix, slot_of_name):
    rows, names = slot_rows(node), (f"{prefix}-{number}" for number in itertools.count())
    return next(name for name in names if rows[slot_of_name(name)]["leader"] == node.name)


def _connect(stack, node, count):
    """Open connections that the node has accepted, so that it reads them as soon as it resumes."""
    connections = [HTTPConnection("127.0.0.1", node.port, DEADLINE_S) for _ in range(count)]
    for connection in connections:
        stack.enter_context(closing(connection)).request("GET", _MESSAGES)
        connection.getresponse().read()
    return connections


def _assert_not_rejected(deposed, connections, requests):
    sent = list(zip(connections, requests, strict=True))
    for connection, (method, path, body) in sent:
        connection.request(method, path, body and json.dumps(body))
    deposed.signal(signal.SIGCONT)
    responses = [connection.getresponse() for connection in connections]
    assert not [one.read() for one in responses if one.status not in _ALLOWED_STATUSES]


def _cursor_requests(other, new_subscription):
    start = f"cursor:{ask(other, _MESSAGES)['cursor']}"
    return [
        ("GET", f"{_MESSAGES}?from={start}", None),
        ("GET", f"/v1/topics/*/messages?from={start}", None),
        ("POST", "/v1/subscriptions/t:seek", {"from": start}),
        ("PUT", f"/v1/subscriptions/{new_subscription}", {"topics": ["t"], "from": start}),
    ]


def _publish_once(node, number, partition=0):
    options = {"headers": {"Idempotency-Key": str(number)}, "params": {"partition": partition}}
    until(lambda: publish(node, "t", str(number), **options).is_success)


def _send(node, method, path, body):
    url = node.url + path
    return retry_unavailable(partial(httpx.request, method, url, json=body, timeout=DEADLINE_S))


def _send_delete_records(wire, offset):
    topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": offset}]}]
    return wire.send(_DELETE_RECORDS, 1, {"topics": topics, "timeout": timedelta(seconds=30)})


def _error_code(wire, sent):
    return wire.receive(*sent).topics[0].partitions[0].error_code


def test_offsets_of_the_successor_are_in_range(cluster):
    for end in (2, 3, 4):
        deposed, other = _leader_and_other(cluster)
        name = _name_led_by(deposed, end, slot_of_subscription)
        group = _name_led_by(deposed, end, slot_of_group)
        created = _send(deposed, "PUT", f"/consumer-groups/{group}", {"topic": "t"}).json()
        commit = {"offset": end, "generation": created["generation"]}
        with ExitStack() as stack:
            connections = _connect(stack, deposed, 7)
            deposed.signal(signal.SIGSTOP)
            _publish_once(other, end - 1)
            requests = [
                *_cursor_requests(other, name),
                ("GET", f"{_MESSAGES}?from=offset:{end}", None),
                ("POST", "/v1/subscriptions/t:seek", {"from": f"offset:{end}"}),
                ("PUT", f"/offsets/t/{group}", commit),
            ]
            _assert_not_rejected(deposed, connections, requests)
    assert [payloads(node, "t") for node in cluster] == [["0", "1", "2", "3"]] * 4

    for node in cluster:
        assert _send(node, "GET", f"{_MESSAGES}?from=offset:5", None).status_code == 416
        seek = _send(node, "POST", "/v1/subscriptions/t:seek", {"from": "offset:5"})
        assert seek.status_code == 416


def test_a_purge_below_an_offset_of_the_successor_is_in_range(cluster):
    for end in (2, 3):
        deposed, other = _leader_and_other(cluster)
        with ExitStack() as stack:
            connections = _connect(stack, deposed, 1)
            wire = stack.enter_context(Wire(int(deposed.settings["SPRAWL_KAFKA_PORT"])))
            wire.metadata("t")
            deposed.signal(signal.SIGSTOP)
            _publish_once(other, end - 1)
            sent = _send_delete_records(wire, end)
            purge = ("POST", "/v1/topics/t:purge", {"below": [end]})
            _assert_not_rejected(deposed, connections, [purge])
            assert _error_code(wire, sent) != _OFFSET_OUT_OF_RANGE

    until_settled(cluster)
    for node in cluster:
        assert _send(node, "POST", "/v1/topics/t:purge", {"below": [4]}).status_code == 416
        with Wire(int(node.settings["SPRAWL_KAFKA_PORT"])) as wire:
            assert _error_code(wire, _send_delete_records(wire, 4)) == _OFFSET_OUT_OF_RANGE


def test_a_cursor_in_a_partition_that_the_successor_added_is_valid(cluster):
    for partition in (1, 2):
        deposed, other = _leader_and_other(cluster)
        name = _name_led_by(deposed, partition, slot_of_subscription)
        with ExitStack() as stack:
            connections = _connect(stack, deposed, 4)
            deposed.signal(signal.SIGSTOP)
            grow = partial(_send, other, "PUT", "/v1/topics/t", {"partitions": partition + 1})
            until(lambda grow=grow: grow().is_success)
            _publish_once(other, partition, partition)
            until(lambda node=other, count=partition + 1: len(payloads(node, "t")) == count)
            _assert_not_rejected(deposed, connections, _cursor_requests(other, name))


def _put(node, path, body):
    until(lambda: _send(node, "PUT", path, body).is_success)
    return ask(node, path)


def test_objects_that_the_successor_created_are_not_reported_missing(cluster):
    for number in range(3):
        deposed, other = _leader_and_other(cluster)
        kept, gone = (
            _name_led_by(deposed, f"{prefix}{number}", lambda name: slot_of(name, 0))
            for prefix in ("kept", "gone")
        )
        group = _name_led_by(deposed, number, slot_of_group)
        before = _put(deposed, f"/consumer-groups/{group}", {"topic": "t"})
        bodies = {
            "topics": {"partitions": 1},
            "subscriptions": {"topics": ["t"]},
            "schedules": {"topic": "t", "payload": "", "every_s": 86_400},
        }
        with ExitStack() as stack:
            websocket, *connections = _connect(stack, deposed, 10)
            deposed.signal(signal.SIGSTOP)
            _publish_once(other, number)
            for kind, name in itertools.product(bodies, (kept, gone)):
                _put(other, f"/v1/{kind}/{name}", bodies[kind])
            after = _put(other, f"/consumer-groups/{group}", {"topic": "t", "members": ["m"]})
            assert after["generation"] != before["generation"]
            requests = [
                *(("GET", f"/v1/{kind}/{kept}", None) for kind in bodies),
                *(("DELETE", f"/v1/{kind}/{gone}", None) for kind in bodies),
                ("POST", f"/v1/subscriptions/{kept}:pull", {"max": 1}),
                ("POST", f"/v1/topics/{kept}:purge", {"below": [0]}),
                ("PUT", f"/offsets/t/{group}", {"offset": 1, "generation": after["generation"]}),
            ]
            websocket.request("GET", f"/v1/subscriptions/{kept}:pull", headers=_WEBSOCKET_HEADERS)
            _assert_not_rejected(deposed, connections, requests)
            assert websocket.getresponse().status in {101, 503}

    until_settled(cluster)
    for node, kind in itertools.product(cluster, bodies):
        assert _send(node, "GET", f"/v1/{kind}/unknown", None).status_code == 404


def _requests_for_topic(topic):
    """Return the arguments of ``HTTPConnection.request`` for each kind of publish and read."""
    path, message = f"/v1/topics/{topic}/messages", {"topic": topic, "payload": "x"}
    in_chunks = {"Transfer-Encoding": "chunked"}
    lines = {"Content-Type": "application/x-ndjson"}
    return [
        ("GET", path),
        ("GET", f"{path}?wait=0.1"),
        ("GET", f"{path}?read=follower"),
        ("POST", path, b"x"),
        ("POST", path, chunked(b"x"), in_chunks),
        ("POST", path, chunked(b'{"payload":"x"}\n'), in_chunks | lines),
        ("POST", "/publish", json.dumps(message)),
        ("POST", "/v1/transactions", json.dumps({"messages": [message]})),
    ]


def test_publishes_and_reads_see_the_changes_of_the_successor(nodes):
    cluster = start_sharded(nodes, 4, SPRAWL_AUTO_CREATE_TOPICS="false")
    _put(cluster[0], "/v1/topics/t", {"partitions": 1})
    for number in (1, 2, 3):
        deposed, other = _leader_and_other(cluster)
        topic = _name_led_by(deposed, f"new{number}", lambda name: slot_of(name, 0))
        with ExitStack() as stack:
            connections = _connect(stack, deposed, 11)
            deposed.signal(signal.SIGSTOP)
            _publish_once(other, number)
            _put(other, f"/v1/topics/{topic}", {"partitions": 1})
            _put(other, "/v1/topics/t", {"partitions": number + 1})
            last = ask(other, f"{_MESSAGES}?partition=0")["messages"][-1]["offset"]
            requests = [
                *_requests_for_topic(topic),
                ("POST", f"{_MESSAGES}?partition=0", b"x", {"If-Match": str(last)}),
                ("POST", f"{_MESSAGES}?partition={number}", b"x"),
                ("GET", f"{_MESSAGES}?partition={number}"),
            ]
            for connection, request in zip(connections, requests, strict=True):
                connection.request(*request)
            deposed.signal(signal.SIGCONT)
            responses = [connection.getresponse() for connection in connections]
            assert not [one.read() for one in responses if one.status not in _ALLOWED_STATUSES]

    def is_not_found(node, request):
        with closing(HTTPConnection("127.0.0.1", node.port, DEADLINE_S)) as connection:
            connection.request(*request)
            with connection.getresponse() as response:
                assert response.status in {404, 503}, response.read()
                return response.status == 404

    until_settled(cluster)
    for node, request in itertools.product(cluster, _requests_for_topic("unknown")):
        until(partial(is_not_found, node, request))


@pytest.mark.no_failover
def test_metadata_for_unknown_topics_does_not_write_to_the_raft_log(cluster):
    names = [f"unknown-{number}" for number in range(20)]
    journal = cluster[0].directory / "raft/journal"

    def is_served_without_a_write():
        before = journal.read_bytes()
        topics = wire.metadata(*names, allow_auto_topic_creation=False).topics
        codes = {topic.error_code for topic in topics}
        return codes == {_UNKNOWN_TOPIC_OR_PARTITION} and journal.read_bytes() == before

    with Wire(int(cluster[0].settings["SPRAWL_KAFKA_PORT"])) as wire:
        # The cluster may still be committing changes of its own.
        until(is_served_without_a_write)
