"""Transactions in the Python client, and in the JavaScript client in Node.js and Chromium."""

import uuid
from contextlib import contextmanager

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Cluster, Node
from tests.clients.drivers import (
    BROWSER,
    JAVASCRIPT,
    DriverError,
    browser_driver,
    node_driver,
    python_driver,
)
from tests.clients.proxy import open_proxy
from tests.support.programs.child_process import wait_for

pytestmark = pytest.mark.medium
NODE_JS = pytest.param("node", marks=JAVASCRIPT)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node"), corsOrigins="*") as running:
        yield running


@pytest.fixture(scope="module", params=["python", NODE_JS, pytest.param("browser", marks=BROWSER)])
def driver(request, tmp_path_factory, page_port):
    if request.param != "python":
        request.getfixturevalue("compiled_client")
    start = {
        "python": python_driver,
        "node": node_driver,
        "browser": lambda: browser_driver(tmp_path_factory.mktemp("browser"), page_port),
    }
    with start[request.param]() as started:
        yield started


@contextmanager
def connected(driver, url):
    with open_proxy(url) as proxy:
        driver.open([proxy.url], None)
        try:
            yield proxy
        finally:
            driver.close()


@pytest.fixture
def proxy(driver, node):
    with connected(driver, node.url) as opened:
        yield opened


@pytest.fixture
def name():
    return f"t-{uuid.uuid4().hex}"


def stored(driver, topic):
    return driver.read(topic, "earliest", None)["messages"]


def test_a_transaction_is_stored_once_when_responses_are_lost(driver, proxy, name):
    messages = [
        (f"{name}.a", {"json": [1], "key": "é", "headers": {"h": "v"}}),
        (f"{name}.b", {"hex": "00ff", "delay_s": 1}),
    ]
    proxy.faults += 2 * [lambda: None]
    first, second = driver.transaction(messages, {})
    assert not proxy.faults
    (a,), (b,) = stored(driver, f"{name}.a"), stored(driver, f"{name}.b")
    assert (a["id"], a["key"], a["headers"], a["hex"]) == (first, "é", {"h": "v"}, b"[1]".hex())
    assert (a["content_type"], b["id"], b["hex"]) == ("application/json", second, "00ff")
    assert first not in driver.transaction(messages, {})


def test_an_idempotency_key_deduplicates_across_calls(driver, proxy, name):
    call = [(name, {"data": "a"})], {"idempotency_key": name}
    assert driver.transaction(*call) == driver.transaction(*call)
    with pytest.raises(DriverError, match="idempotency_conflict"):
        driver.transaction([(name, {"data": "b"})], call[1])
    with pytest.raises(DriverError, match="printable ASCII"):
        driver.transaction(call[0], {"idempotency_key": "é"})
    assert len(stored(driver, name)) == 1


def test_an_empty_aborted_or_invalid_transaction_stores_nothing(driver, proxy, name):
    valid = (name, {"data": "a"})
    assert driver.transaction([], {}) == []
    with pytest.raises(DriverError, match="out of stock"):
        driver.transaction([valid], {"fail": "out of stock"})
    assert not proxy.publishes
    with pytest.raises(DriverError, match="invalid_topic"):
        driver.transaction([valid, ("a b", {"data": "b"})], {})
    assert driver.transaction([valid], {}) == [message["id"] for message in stored(driver, name)]


@pytest.mark.parametrize("driver", [NODE_JS], indirect=True)
def test_a_generic_call_stores_its_message_once_when_a_response_is_lost(driver, proxy, name):
    message = {"topic": name, "payload": "a"}
    for path, body in [
        ("/v1/transactions", {"messages": [message]}),
        (f"/v1/topics/{name}/messages?partition=0", message),
        ("/publish", message),
    ]:
        proxy.faults.append(lambda: None)
        driver.call("POST", path, body)
    assert not proxy.faults
    assert len(stored(driver, name)) == 3


@pytest.mark.long
@pytest.mark.parametrize("driver", ["python", NODE_JS], indirect=True)
def test_a_transaction_is_stored_once_when_its_node_dies_after_the_commit(driver, tmp_path):
    with (
        Cluster(tmp_path, nodes=4) as cluster,
        Client(cluster.urls[1:], timeout_s=120, tries_max=100) as admin,
        connected(driver, cluster.urls[0]) as proxy,
    ):
        wait_for(
            lambda: all(len(row["isr"]) >= 3 for row in admin.get("/v1/slots")["slots"]),
            "three replicas in sync",
        )
        admin.topics().put("t", partitions=8)

        def fail_over():
            cluster.nodes[0].kill()
            proxy.target = cluster.urls[1]

        def stored_ids():
            return sorted(message.id for message in admin.read("t", follow=False))

        proxy.faults.append(fail_over)
        ids = driver.transaction([("t", {"data": "x", "key": str(n)}) for n in range(20)], {})
        wait_for(lambda: set(stored_ids()) >= set(ids), "the commit markers")
        assert not proxy.faults
        assert stored_ids() == sorted(ids)
