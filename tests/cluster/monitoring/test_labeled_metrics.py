"""Topic, subscription and latency metrics add up across real nodes."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from websockets.sync.client import connect

from tests.cluster.monitoring.conftest import (
    call,
    pull,
    settle,
    start_cluster,
    subscribe,
    total,
    values,
)
from tests.support.api.calls import store
from tests.support.nodes.three_nodes import start_spread
from tests.support.polling import until

AGE = "subscription_oldest_unacked_age_seconds"
BACKLOG = "subscription_backlog_messages"


def test_each_message_counts_once_whichever_node_receives_it(cluster):
    call(cluster[0], "PUT", "/v1/topics/counted", json={"partitions": 6})
    for node in cluster:
        for partition in range(6):
            store(node, "counted", "12345", params={"partition": partition})
        retried = {"Idempotency-Key": "once"}
        call(node, "POST", "/v1/topics/counted/messages", content="12345", headers=retried)
    expected = 6 * len(cluster) + 1
    assert total(cluster, "topic_published_messages_total", topic="counted") == expected
    assert total(cluster, "topic_published_bytes_total", topic="counted") == 5 * expected


@pytest.mark.parametrize("durability", ["memory", "disk"])
def test_latency_is_observed_once_per_publish(cluster, durability):
    call(cluster[0], "PUT", f"/v1/topics/{durability}", json={"durability": durability})
    before = total(cluster, "publish_seconds_count")
    for node in cluster:
        store(node, durability, "x")
        url = f"{node.url.replace('http', 'ws')}/v1/topics/{durability}/messages"
        with connect(url, proxy=None) as socket:
            socket.send(json.dumps({"publish": {"payload": "x"}}))
            until(lambda: "receipt" in json.loads(socket.recv(60)))
    assert total(cluster, "publish_seconds_count") - before == 2 * len(cluster)


@pytest.mark.long
def test_redeliveries_and_dead_letters(cluster):
    node = cluster[-1]
    subscribe(node, "work")
    store(node, "work", "good")
    settle(node, "work", "ack")
    store(node, "work", "bad")
    settle(node, "work", "nack")
    settle(node, "work", "nack")

    def count(kind):
        return total(cluster, f"subscription_{kind}_messages_total", subscription="work")

    until(lambda: count("dead_lettered") == 1)
    assert [count(kind) for kind in ("delivered", "acked", "redelivered")] == [3, 1, 1]
    call(node, "DELETE", "/v1/subscriptions/work")
    until(lambda: not values(cluster, BACKLOG, subscription="work"))


@pytest.mark.long
def test_delayed_messages_have_no_age_until_they_are_due(cluster):
    node = cluster[0]
    subscribe(node, "later")
    store(node, "later", "scheduled", headers={"Sprawl-Delay": "1h"})
    assert pull(node, "later", 0) == []
    store(node, "later", "unread", headers={"Sprawl-Delay": "1h"})
    until(lambda: total(cluster, BACKLOG, subscription="later") == 2)
    assert total(cluster, AGE, subscription="later") == 0

    due_s = time.monotonic() + 1
    store(node, "later", "soon", headers={"Sprawl-Delay": "1"})
    age_s = until(lambda: total(cluster, AGE, subscription="later"))
    assert age_s <= time.monotonic() - due_s + 0.1
    assert pull(node, "later")
    until(lambda: total(cluster, "subscription_in_flight_messages", subscription="later") == 1)
    assert age_s <= total(cluster, AGE, subscription="later") <= time.monotonic() - due_s + 0.1


@pytest.mark.long
def test_backlog_without_a_consumer_and_topic_counts_survive_failover(nodes):
    cluster = list(start_spread(nodes).values())
    subscribe(cluster[0], "idle", 24)
    for partition in range(24):
        store(cluster[0], "idle", "x", params={"partition": partition})
    until(lambda: total(cluster, BACKLOG, subscription="idle") == 24)
    assert sum(age > 0 for age in values(cluster, AGE, subscription="idle")) > 1

    lost, *survivors = cluster
    counted = total([lost], "topic_published_messages_total", topic="idle")
    lost.kill()
    until(lambda: total(survivors, BACKLOG, subscription="idle") == 24)
    for partition in range(24):
        store(survivors[0], "idle", "x", params={"partition": partition})
    lost.start()
    until(lambda: total(cluster, BACKLOG, subscription="idle") == 48)
    assert counted + total(cluster, "topic_published_messages_total", topic="idle") == 48


@pytest.mark.long
def test_latency_includes_the_wait_for_a_follower(nodes):
    cluster = start_cluster(nodes, {}, {})
    store(cluster[0], "slow", "x")
    follower, leader = sorted(cluster, key=lambda node: total([node], "publish_seconds_count"))
    before_s = total([leader], "publish_seconds_sum")
    with ThreadPoolExecutor() as pool:
        follower.signal(signal.SIGSTOP)
        published = pool.submit(store, leader, "slow", "x")
        until(lambda: total([leader], "replication_lag_entries", follower=follower.name))
        time.sleep(0.2)
        follower.signal(signal.SIGCONT)
        published.result()
    assert total([leader], "publish_seconds_sum") - before_s >= 0.2
    until(lambda: values([leader], "replication_lag_entries") == [0])
