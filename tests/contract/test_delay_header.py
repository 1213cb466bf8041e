"""The stored form of a delay cannot be confused with a user header."""

import pytest

from sprawl.client import Outgoing
from sprawl.client.backend import decode_batches, encode_batch
from sprawl.client.pure import record_batch
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest
from tests.support.api.queues import Queue
from tests.support.api.tiers import ask, post, read


@pytest.mark.parametrize("name", ["sprawl-delay", "sprawl-at"])
def test_user_headers_named_like_delays_have_no_effect(node, name):
    queue = Queue(node, f"user-{name}", order="none")
    with Client(node.url) as client:
        for value in ("1h", "2200-01-01T00:00:00Z", "any text"):
            headers = {name: value}
            queue.publish("x", headers=headers)
            post(node, "/publish", {"topic": queue.name, "payload": "x", "headers": headers})
            client.publish(queue.name, "x", headers=headers)
            client.publish_batch(queue.name, [Outgoing(data="x", headers=headers)])
            messages = queue.pull(max=9)
            assert [message["headers"] for message in messages] == [headers] * 4
    queue.respond("term", messages[:1])
    assert queue.dead_letters()[0]["headers"][name] == "any text"


def test_a_delay_is_not_listed_as_a_header(node):
    queue, headers = Queue(node, "hidden-delay"), {"sprawl-delay": "mine"}
    queue.publish("x", delay_s=3600, headers=headers)
    (message,) = read(node, queue.name).json()["messages"]
    assert message["headers"] == ask(node, f"/v1/messages/{message['id']}")["headers"] == headers
    assert queue.pull() == []


@pytest.mark.parametrize("decode", [decode_batches, record_batch.decode_batches])
def test_client_decoders_omit_the_delay(decode):
    (record,) = decode(encode_batch([(None, b"", [(b"", b"sprawl-delay=1"), (b"a", b"b")], 0)]))
    assert record[4] == [(b"a", b"b")]


def test_an_empty_user_header_name_is_rejected(node):
    with Client(node.url) as client, pytest.raises(InvalidRequest, match="empty"):
        client.publish("empty-name", "x", headers={"": "1h"})
