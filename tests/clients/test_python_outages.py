"""Outages on the paths that only the Python client has."""

import asyncio
import threading
import uuid

import pytest

from sprawl.client import Client, bounds, sync
from sprawl.errors import Conflict, Timeout
from sprawl.testing import Node
from tests.clients.proxy import Relay, open_proxy
from tests.support.security.tls import TlsNode

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running:
        yield running


def warm_up(client):
    """Publish until the calling thread sends the requests itself, and return the next position."""
    topic = uuid.uuid4().hex
    client.topics().put(topic, max_message_bytes=10_000_000)
    for _ in range(bounds.LEADERS_CALLS_MIN + 2):
        receipt = client.publish(topic, "x")
    return topic, receipt.offset + 1


@pytest.mark.parametrize("size", [1, 9_000_000])
def test_a_blocking_publish_fails_over_from_a_frozen_node(node, size):
    with (
        open_proxy(node.url, Relay) as relay,
        sync.Client([relay.url, node.url], timeout_s=15) as client,
    ):
        topic, offset = warm_up(client)
        relay.is_frozen = True
        assert client.publish(topic, bytes(size)).offset == offset


def test_a_blocking_publish_replaces_forgotten_connections(node):
    with (
        open_proxy(node.url, Relay) as relay,
        sync.Client(relay.url, timeout_s=10, tries_max=2) as client,
    ):
        topic, offset = warm_up(client)
        relay.generation += 1
        assert client.publish(topic, "x").offset == offset


def test_a_client_without_retries_resends_nothing(node):
    with (
        open_proxy(node.url, Relay) as relay,
        sync.Client(relay.url, timeout_s=5, tries_max=1) as client,
    ):
        topic, offset = warm_up(client)
        relay.generation += 1
        with pytest.raises(Timeout):
            client.publish(topic, "x")
    with sync.Client(node.url) as direct:
        assert direct.publish(topic, "x").offset == offset


async def test_a_full_pool_of_forgotten_connections_is_replaced_at_once(node):
    topic = uuid.uuid4().hex
    with open_proxy(node.url, Relay) as relay:
        async with Client(relay.url, timeout_s=10, tries_max=2) as client:
            for _ in range(2):
                await asyncio.gather(*(client.publish(topic, "x") for _ in range(50)))
                await asyncio.gather(*(client.topics().get(topic) for _ in range(8)))
                relay.generation += 1
            assert (await client.publish(topic, "x")).offset == 100


async def test_a_slow_request_on_a_reused_connection_completes(node):
    topic = uuid.uuid4().hex
    async with Client(node.url, tries_max=2) as client:
        await client.topics().put(topic)
        page = await client.get(f"/v1/topics/{topic}/messages?from=latest&wait=5")
        assert page["messages"] == []


def test_a_publish_keeps_waiting_if_no_node_responds(node):
    with (
        open_proxy(node.url, Relay) as first,
        open_proxy(first.url, Relay) as second,
        sync.Client([first.url, second.url], tries_max=1) as client,
    ):
        topic, offset = warm_up(client)
        first.is_frozen = second.is_frozen = True
        threading.Timer(7, setattr, (first, "is_frozen", False)).start()
        receipt = client.publish(topic, "x")
        assert (receipt.offset, receipt.is_duplicate) == (offset, False)


async def test_a_pull_without_explicit_acks_waits_for_a_paused_node(node):
    name = uuid.uuid4().hex
    with open_proxy(node.url, Relay) as relay:
        async with (
            Client(node.url) as publisher,
            Client([relay.url, node.url]) as client,
            client.subscription(name, topics=[name], ack="none") as messages,
        ):
            fetching = asyncio.create_task(messages.fetch(1, wait_s=10))
            await asyncio.sleep(1)
            relay.is_frozen = True
            await publisher.publish(name, "x")
            await asyncio.sleep(bounds.HEALTH_INTERVAL_S + bounds.HEALTH_TIMEOUT_S + 2)
            relay.is_frozen = False
            assert [message.text for message in await fetching] == ["x"]


async def test_requests_that_wait_for_a_tls_handshake_fail_over_together(tmp_path):
    with TlsNode(tmp_path) as node:
        node.start()
        with open_proxy(node.url, Relay) as first, open_proxy(node.url, Relay) as second:
            first.is_frozen = second.is_frozen = True
            urls = [relay.url.replace("http", "https") for relay in (first, second)]
            async with Client([*urls, node.url], ca_file=node.ca.file, timeout_s=15) as client:
                receipts = await asyncio.gather(*(client.publish("t", "x") for _ in range(300)))
    assert sorted(receipt.offset for receipt in receipts) == list(range(300))


async def test_failures_within_the_warning_interval_are_logged_at_close(node, caplog):
    async with Client(node.url) as client:
        producer = client.producer()
        for topic in ("first", "second", "third"):
            await client.publish(topic, "a", idempotency_key="k")
            with pytest.raises(Conflict):
                await producer.publish_nowait(topic, "b", idempotency_key="k")
    assert "'first' failed" in caplog.text and "'third' failed" in caplog.text
