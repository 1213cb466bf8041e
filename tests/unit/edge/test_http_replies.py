"""A reply in an ack goes straight to its waiting requester. Any other stays in the progress."""

import asyncio
import json

import msgspec
import pytest

from sprawl._hot.consumers import HttpConsumers
from sprawl._hot.replies import HttpReplies, reply_key
from sprawl.broker.replies import ReplyStore
from sprawl.broker.topics.names import TOPIC_NAME_REGEX
from sprawl.edge.schemas.replies import ReceiveReply
from sprawl.edge.transport.response_headers import DateCache
from sprawl.limits import REPLY_TTL_S
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.fakes.plain_node import PlainConnection

FIRST, SECOND = "1" * 16, "2" * 16


class Node:
    """A node without an outcome writer. The handler of a request returns the request's secret."""

    def __init__(self):
        self.now_s, self.desk = 0, DeliveryHarness()
        self.desk.put("work", order="none")
        delivery, self.store = self.desk.all, ReplyStore(now_s=lambda: self.now_s)
        self.store.exchange.slots = delivery.table.slots
        delivery.queues.replies = self.store.exchange
        self.replies = HttpReplies(
            self.store,
            delivery.table,
            delivery.queues,
            decode=msgspec.json.Decoder(ReceiveReply).decode,
            match_topic=TOPIC_NAME_REGEX.fullmatch,
            may_publish=pytest.fail,
            format_date=DateCache().at,
        )
        self.server = HttpConsumers(
            delivery.queues,
            delivery.table.by_name,
            may_consume=pytest.fail,
            may_reply=pytest.fail,
            note_volatile_leases=delivery.note_volatile_leases,
            forward=pytest.fail,
            reject=pytest.fail,
            serve_other=self.replies.handle,
        )

    def post(self, path, body, headers=""):
        """Return the request's connection, or None if it is left to the application."""
        text, connection = json.dumps(body), PlainConnection()
        data = f"POST {path} HTTP/1.1\r\nHost: n\r\n{headers}Content-Length: {len(text)}\r\n\r\n"
        native = self.desk.engine.connection(1, True, "127.0.0.1", 0)
        request = native.receive((data + text).encode(), self.desk.now_ns)[2]
        return connection if self.server.handle(connection, request) else None

    def receive(self, secret, wait_s=10):
        return self.post("/v1/topics/jobs/replies:receive", {"secret": secret, "wait_s": wait_s})

    def handle_requests(self, *secrets):
        for secret in secrets:
            headers = {"sprawl-reply-to": "/".join(reply_key("jobs", secret))}
            self.desk.publish("jobs", {"payload": secret, "headers": headers})
        jobs = body_of(self.post("/v1/subscriptions/work:pull", {}))["messages"]
        ack_ids = [job["ack_id"] for job in jobs]
        outputs = [{"json": job["payload"]} for job in jobs]
        self.post("/v1/subscriptions/work:ack", {"ack_ids": ack_ids, "outputs": outputs})

    @property
    def queued_count(self):
        return len(self.desk.all.table.get("work").native.pending_outcomes("reply"))


def body_of(connection):
    assert connection.finished is False
    return json.loads(bytes(connection.written).partition(b"\r\n\r\n")[2])


async def test_waiting_requesters_get_their_replies_during_the_ack():
    node = Node()
    waits = [node.receive(secret) for secret in (FIRST, FIRST, SECOND)]
    node.handle_requests(FIRST, SECOND)
    assert [body_of(one)["reply"]["json"] for one in waits] == [FIRST, FIRST, SECOND]
    assert node.queued_count == 0 and not node.replies.disconnected(waits[0])
    # The response may have been lost, and the first reply wins.
    node.store.put(*reply_key("jobs", FIRST), b'{"json":0}')
    assert body_of(node.receive(FIRST)) == {"reply": {"json": FIRST}}
    node.now_s = REPLY_TTL_S
    assert body_of(node.receive(FIRST, wait_s=0)) == {"reply": None}


@pytest.mark.parametrize("cause", ["disconnect", "timeout", "unserved slot"])
async def test_a_reply_stays_queued_unless_its_requester_can_get_it(cause):
    node = Node()
    wait = node.receive(FIRST, wait_s=0.001 if cause == "timeout" else 10)
    if cause == "disconnect":
        assert node.replies.disconnected(wait) and wait.is_closed
    elif cause == "timeout":
        while wait.finished is None:
            await asyncio.sleep(0.001)
    else:
        node.store.exchange.slots = ()
    node.handle_requests(FIRST)
    assert node.queued_count == 1 and FIRST.encode() not in wait.written


async def test_a_stored_reply_ends_a_wait_and_a_held_one_needs_none():
    node = Node()
    wait, gone = node.receive(FIRST), node.receive(FIRST)
    for secret in (FIRST, SECOND):
        node.store.put(*reply_key("jobs", secret), b'{"json":1}')
    assert node.replies.disconnected(gone)
    await asyncio.sleep(0)
    assert body_of(wait) == body_of(node.receive(SECOND)) == {"reply": {"json": 1}}
    assert not gone.written and node.store.usage() == (0, "")


@pytest.mark.parametrize(
    ("topic", "body", "headers"),
    [
        ("a..b", {"secret": FIRST}, ""),
        ("jobs", {}, ""),
        ("jobs", {"secret": "short"}, ""),
        ("jobs", {"secret": FIRST, "wait_s": 11}, ""),
        ("jobs", {"secret": FIRST}, "Origin: http://n\r\n"),
    ],
)
async def test_unusual_waits_are_left_to_the_application(topic, body, headers):
    assert Node().post(f"/v1/topics/{topic}/replies:receive", body, headers) is None
