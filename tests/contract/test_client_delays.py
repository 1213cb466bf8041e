"""``delay_s`` and ``at`` in the clients, the producers and ``sprawlctl pub``."""

import pytest

from sprawl.client import Outgoing
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest
from tests.support.api.delays import DELAY_S, HOUR_S, after, labeled, receive
from tests.support.api.queues import Queue
from tests.support.nodes.sprawlctl import ctl_at


def test_every_publish_method_delays(node):
    queue = Queue(node, "client-delays")
    with Client(node.url) as client:
        for text, delay_s in (("late", HOUR_S), ("soon", DELAY_S)):
            for when in (labeled(delay_s=delay_s), labeled(at=after(delay_s))):
                client.publish(queue.name, text, **when)
                client.publish(queue.name, text, key="sent as a batch: é", **when)
                client.publish_batch(queue.name, [Outgoing(data=text, **when)])
                with client.producer() as producer:
                    producer.publish(queue.name, text, **when)
        assert receive(queue, 8) == ["soon"] * 8
        assert client.subscriptions().get(queue.name).delayed == 8


def test_a_rejected_delay_does_not_fail_its_batch(node):
    messages = ["a", Outgoing(data="b", delay_s=9, ttl_s=5), "c"]
    with Client(node.url) as client, pytest.raises(InvalidRequest, match="TTL of 5 s") as raised:
        client.publish_batch("client-bad-delay", messages)
    assert [receipt.offset for receipt in raised.value.members["results"][::2]] == [0, 1]


@pytest.mark.parametrize(
    ("when", "error", "text"),
    [
        ({"delay_s": -1}, InvalidRequest, "between 0 and"),
        ({"delay_s": float("nan")}, InvalidRequest, "between 0 and"),
        ({"delay_s": [90]}, TypeError, "number of seconds"),
        ({"delay_s": 1, "at": after(1)}, InvalidRequest, "not both"),
        ({"at": after(1).replace(tzinfo=None)}, InvalidRequest, "no time zone"),
        ({"at": "tomorrow"}, InvalidRequest, "RFC 3339"),
        ({"at": 5}, TypeError, "datetime"),
    ],
)
def test_invalid_arguments_are_named(node, when, error, text):
    with Client(node.url) as client, pytest.raises(error, match=text):
        client.publish("client-invalid-delay", "x", **when)


def test_sprawlctl_pub_delays(node):
    queue = Queue(node, "ctl-delays")
    for option in ("--delay=1h", f"--at={after(HOUR_S)}"):
        done = ctl_at(node.url, "pub", queue.name, "x", option)
        assert done.returncode == 0, done.stderr
    assert (queue.pull(), queue.stat("delayed")) == ([], 2)
