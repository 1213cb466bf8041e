"""Aborted records stay hidden after the loss of their marker."""

import signal

import httpx
import pytest
from confluent_kafka import Producer

from tests.cluster.corruption import REPAIR_S, flip, flip_values, problems, read_all
from tests.support.api.calls import ask, store
from tests.support.api.transactions import kafka_servers
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S = 120
# The key of a control record of type 0, and the length of its value.
ABORT_MARKER = "\x08\0\0\0\0\x0c"


def begin_with(producer, topic, value):
    producer.begin_transaction()
    producer.produce(topic, value)
    assert producer.flush(TIMEOUT_S) == 0


def stop(*cluster):
    for node in cluster:
        node.signal(signal.SIGTERM)
    for node in cluster:
        until(lambda node=node: not node.is_running())
        node.close()


@pytest.mark.parametrize("lost", ["marker", "end of the log"])
def test_a_later_commit_does_not_expose_aborted_records(nodes, lost):
    first = nodes.start("n0", SPRAWL_KAFKA_PORT=str(free_port()))
    others = (nodes.start(name, first, SPRAWL_KAFKA_PORT=str(free_port())) for name in ("n1", "n2"))
    *corrupt, stale = cluster = [first, *others]
    until_settled(cluster)
    until(lambda: sum(one["voter"] for one in ask(stale, "/v1/cluster")["members"]) == 3)
    for node in cluster:
        until(lambda node=node: "Replication caught up" in node.log.read_text())
    for topic in ("t", "other"):
        store(stale, topic, "first")
    config = {"transactional.id": "app", "transaction.timeout.ms": 600_000, "log_level": 0}
    producer = Producer(config | {"bootstrap.servers": kafka_servers(cluster)})
    producer.init_transactions(TIMEOUT_S)
    begin_with(producer, "t", "aborted")
    until(lambda: ask(stale, "/store")["disk"]["stored_messages"] >= 3)
    stop(stale)
    producer.abort_transaction(TIMEOUT_S)
    if lost == "marker":
        begin_with(producer, "t", "committed")
        producer.commit_transaction(TIMEOUT_S)
        until(lambda: all("committed" in read_all(node, "t")[0] for node in corrupt))
    stop(*corrupt)
    for node in corrupt:
        if lost == "marker":
            flip(node, ABORT_MARKER)
        else:
            flip_values(node, b"state", lambda key: key == b"time")

    for node in cluster:
        node.spawn()
    # The nodes recover from the loss of a known entry without an operator.
    if lost == "end of the log":
        until(lambda: "log_corrupt" in problems(stale), timeout_s=REPAIR_S)
        url = f"{stale.url}/v1/cluster:accept-data-loss"
        until(lambda: httpx.post(url, timeout=60).is_success)
        # The stale coordinator takes this for the transaction that was aborted.
        begin_with(producer, "other", "committed")
        producer.commit_transaction(TIMEOUT_S)
    topic = "t" if lost == "marker" else "other"
    until(lambda: "committed" in read_all(stale, topic)[0], timeout_s=REPAIR_S)
    store(stale, "t", "last")
    until(lambda: "last" in read_all(stale, "t")[0])
    assert "aborted" not in read_all(stale, "t")[0]
    until(lambda: "topic t partition 0" in problems(stale).get("transaction_discarded", ""))
    assert any("may have committed" in node.log.read_text() for node in cluster)


def test_a_single_node_aborts_a_transaction_whose_end_is_corrupt(nodes):
    node = nodes.start("one", SPRAWL_KAFKA_PORT=str(free_port()))
    for topic in ("t", "other"):
        store(node, topic, "first")
    config = {"transactional.id": "app", "transaction.timeout.ms": 600_000, "log_level": 0}
    producer = Producer(config | {"bootstrap.servers": kafka_servers([node])})
    producer.init_transactions(TIMEOUT_S)
    begin_with(producer, "t", "kept")
    producer.produce("t", "erased")
    assert producer.flush(TIMEOUT_S) == 0
    for _ in range(3):
        store(node, "other", "later" * 20_000)
    node.kill()
    flip(node, "erased")
    node.start()
    producer.commit_transaction(TIMEOUT_S)
    until(lambda: "topic t partition 0" in problems(node).get("transaction_discarded", ""))
    assert "kept" not in read_all(node, "t")[0]


def test_corruption_in_another_partition_aborts_no_transaction(nodes):
    node = nodes.start("one", SPRAWL_KAFKA_PORT=str(free_port()))
    for topic in ("t", "other"):
        store(node, topic, "first")
    config = {"transactional.id": "app", "log_level": 0}
    producer = Producer(config | {"bootstrap.servers": kafka_servers([node])})
    producer.init_transactions(TIMEOUT_S)
    begin_with(producer, "t", "committed")
    store(node, "t", "plain")
    sealing = {"topic": "t", "tier": "disk"}
    httpx.post(f"{node.url}/store/tiers", json=sealing, timeout=60).raise_for_status()
    store(node, "other", "erased")
    for _ in range(3):
        store(node, "other", "later" * 20_000)
    producer.commit_transaction(TIMEOUT_S)
    until(lambda: "committed" in read_all(node, "t")[0])
    store(node, "other", "last")
    node.kill()
    flip(node, "erased")
    node.start()
    assert read_all(node, "t")[0] == ["first", "committed", "plain"]
    assert "transaction_discarded" not in problems(node)
