"""A leader that resumes after a pause receives offsets that its successor assigned."""

import json
import signal
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection

import httpx
import pytest

from tests.support.api.calls import (
    DEADLINE_S,
    ask,
    payloads,
    publish,
    retry_unavailable,
    store,
)
from tests.support.api.subscriptions import subscribe
from tests.support.nodes.sharded import partition_row, start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

_MESSAGES = "/v1/topics/t/messages"


def _requests(cursor, end):
    """Requests that name the end of topic t. Subscription t is in the same slot as the topic."""
    start = f"cursor:{cursor}"
    return [
        ("GET", f"{_MESSAGES}?from={start}", None),
        ("GET", f"{_MESSAGES}?partition=0&from=offset:{end}", None),
        ("GET", f"/v1/topics/*/messages?from={start}", None),
        ("POST", "/v1/subscriptions/t:seek", {"from": start}),
        ("POST", "/v1/subscriptions/t:seek", {"from": f"offset:{end}"}),
        ("PUT", f"/v1/subscriptions/new-{end}", {"topics": ["t"], "from": start}),
    ]


def _send_while_deposed(cluster, change):
    """Pause the topic's leader, and queue the requests that ``change`` returns. Return responses."""
    name = until(lambda: partition_row(cluster[0], "t")["leader"])
    deposed = next(node for node in cluster if node.name == name)
    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(HTTPConnection("127.0.0.1", deposed.port, DEADLINE_S)))
            for _ in range(8)
        ]
        for connection in connections:
            connection.request("GET", _MESSAGES)
            connection.getresponse().read()
        deposed.signal(signal.SIGSTOP)
        requests = change(next(node for node in cluster if node is not deposed))
        sent = list(zip(connections, requests, strict=False))
        for connection, (method, path, body) in sent:
            connection.request(method, path, body and json.dumps(body))
        deposed.signal(signal.SIGCONT)
        responses = [connection.getresponse() for connection, _ in sent]
        return [(one.status, one.read()) for one in responses]


def _rejections(responses):
    return [body for status, body in responses if 400 <= status < 500]


def _publish_once(node, number, partition=0):
    options = {"headers": {"Idempotency-Key": str(number)}, "params": {"partition": partition}}
    until(lambda: publish(node, "t", str(number), **options).is_success)


def test_offsets_of_the_successor_are_not_out_of_range(nodes):
    cluster = start_sharded(nodes, 4)
    store(cluster[0], "t", "0")
    subscribe(cluster[0], "t", name="t")

    def append(number, other):
        _publish_once(other, number)
        return _requests(ask(other, _MESSAGES)["cursor"], number + 1)

    for number in range(1, 4):
        assert not _rejections(_send_while_deposed(cluster, partial(append, number)))
        sent = [str(one) for one in range(number + 1)]
        until(lambda sent=sent: all(payloads(node, "t") == sent for node in cluster))

    beyond = [
        ("GET", f"{_MESSAGES}?from=offset:5", None),
        ("POST", "/v1/subscriptions/t:seek", {"from": "offset:5"}),
        ("POST", "/v1/topics/t:purge", {"below": [5]}),
    ]
    for node in cluster:
        for method, path, body in beyond:
            request = partial(httpx.request, method, node.url + path, json=body, timeout=DEADLINE_S)
            assert retry_unavailable(request).status_code == 416

    def append_and_purge(other):
        _publish_once(other, 4)
        return [("POST", "/v1/topics/t:purge", {"below": [5]})]

    assert not _rejections(_send_while_deposed(cluster, append_and_purge))


def test_a_cursor_in_a_partition_that_the_successor_added_is_valid(nodes):
    cluster = start_sharded(nodes, 4)
    store(cluster[0], "t", "0")
    subscribe(cluster[0], "t", name="t")

    def add_partition(number, other):
        grow = partial(httpx.put, f"{other.url}/v1/topics/t", timeout=DEADLINE_S)
        until(lambda: grow(json={"partitions": number + 1}).is_success)
        _publish_once(other, number, partition=number)
        until(lambda: len(payloads(other, "t")) == number + 1)
        return _requests(ask(other, _MESSAGES)["cursor"], 1)

    for number in (1, 2):
        assert not _rejections(_send_while_deposed(cluster, partial(add_partition, number)))
