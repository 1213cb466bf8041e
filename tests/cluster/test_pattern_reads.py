"""A pattern read runs on the node that receives it, and does not examine other users' topics."""

import json
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from tests.support.api.tiers import metric
from tests.support.kafka.deployment import TIMEOUT_S, deploy, eventually

pytestmark = pytest.mark.long
USERS_COUNT = 100


@pytest.fixture(scope="module", params=[1, 3, 4])
def sprawl(request, tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("patterns"), request.param) as deployed:
        for user in range(USERS_COUNT):
            deployed.publish(f"users.{user}.feed", ["old"])
        yield deployed


def scanned(sprawl):
    """Return the number of topic names that each node has examined."""
    return [metric(node, "sprawl_topic_names_scanned_total") for node in sprawl.nodes]


def test_the_receiving_node_examines_only_the_users_topics(sprawl):
    def local_work(at):
        before = scanned(sprawl)
        page = sprawl.get("/v1/topics/users.7.>/messages", sprawl.nodes[at])
        assert {one["topic"] for one in page["messages"]} == {"users.7.feed"}
        work = [new - old for old, new in zip(before, scanned(sprawl), strict=True)]
        return 0 < work[at] == sum(work) <= 10

    # A node forwards the read until it has been assigned slots.
    for at in range(len(sprawl.nodes)):
        eventually(lambda at=at: local_work(at))


def test_a_pattern_subscription_examines_only_its_topics(sprawl):
    before = sum(scanned(sprawl))
    sprawl.call("PUT", "/v1/subscriptions/s", json={"topics": ["users.8.>"]}).raise_for_status()
    assert 0 < sum(scanned(sprawl)) - before < USERS_COUNT / 2


def test_an_idle_websocket_repeats_its_cursor_and_still_delivers(sprawl):
    def receive(socket):
        return json.loads(socket.recv(TIMEOUT_S))

    with ExitStack() as stack:

        def follow(node, query):
            url = f"ws{node.url[4:]}/v1/topics/users.9.%3E/messages?from=latest{query}"
            socket = stack.enter_context(connect(url, proxy=None, open_timeout=TIMEOUT_S))
            socket.send('{"credit":{"messages":10}}')
            return socket

        plain = follow(sprawl.nodes[0], "")
        sockets = [follow(node, "&cursors=true") for node in sprawl.nodes]
        for socket in sockets:
            assert list(receive(socket)) == list(receive(socket)) == ["cursor"]
        for topic in ("users.9.feed", "users.9.new"):
            sprawl.publish(topic, ["new"])
            assert receive(plain)["topic"] == topic
            for socket in sockets:
                assert eventually(lambda one=socket: receive(one).get("topic")) == topic
