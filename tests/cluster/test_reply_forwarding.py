"""A reply that its requester has not received yet survives leader changes and crashes."""

import pytest

from sprawl.client.replies import ReplyAddress
from sprawl.limits import REPLY_BYTES_MAX
from tests.support.api.calls import call
from tests.support.nodes.sharded import partition_row, start_sharded, until_settled

pytestmark = pytest.mark.long
TOPICS = [f"rpc.t{number}" for number in range(40)]


def store_replies(node):
    addresses = [ReplyAddress(topic) for topic in TOPICS for _ in range(2)]
    for address in addresses:
        reply_id = address.header.rpartition("/")[2]
        call(node, "PUT", f"topics/{address.topic}/replies/{reply_id}", json=address.header)
    return addresses


def check_replies(node, addresses):
    for address in addresses:
        path = f"topics/{address.topic}/replies:receive"
        response = call(node, "POST", path, secret=address.secret, wait_s=5)
        assert response.json() == {"reply": {"json": address.header}}


def leaders(node):
    return [partition_row(node, topic)["leader"] for topic in TOPICS]


def test_replies_survive_a_graceful_restart(nodes):
    entry, restarted, *_ = cluster = start_sharded(nodes, 4)
    assert restarted.name in leaders(entry)
    addresses = store_replies(entry)
    assert restarted.stop() == 0
    check_replies(entry, addresses)

    # The interim leaders keep running when they return the slots.
    addresses = store_replies(entry)
    restarted.start()
    until_settled(cluster)
    assert restarted.name in leaders(entry)
    check_replies(entry, addresses)


@pytest.mark.parametrize("size", [1, 4])
def test_replies_survive_a_crash(nodes, size):
    cluster = start_sharded(nodes, 4) if size > 1 else [nodes.start("a")]
    entry, crashed = cluster[0], cluster[-1]
    addresses = store_replies(entry)
    topic = TOPICS[leaders(entry).index(crashed.name) if size > 1 else 0]
    large, text = ReplyAddress(topic), "x" * (REPLY_BYTES_MAX - 20)
    path = f"topics/{topic}/replies"
    call(entry, "PUT", f"{path}/{large.header.rpartition('/')[2]}", json=text)
    crashed.kill()
    if size == 1:
        crashed.start()
    call(entry, "PUT", f"{path}/{large.header.rpartition('/')[2]}", json="a later attempt")
    response = call(entry, "POST", f"{path}:receive", secret=large.secret, wait_s=5)
    assert response.json() == {"reply": {"json": text}}
    check_replies(entry, addresses)
