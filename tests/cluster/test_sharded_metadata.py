"""Topics are managed through any node of a cluster in which no node stores every slot."""

import httpx
import pytest

from sprawl._native import slot_of
from tests.support.api.calls import ask, publish, retry_unavailable, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import partition_row, slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("metadata"))
    try:
        yield start_sharded(nodes)
    finally:
        nodes.close()


def call(node, method, path, status=200, **body):
    url = f"{node.url}/v1/topics/{path}"
    response = retry_unavailable(lambda: httpx.request(method, url, json=body or None, timeout=60))
    assert response.status_code == status, response.text
    return response.json() if response.content else None


def fill(cluster, topic, count):
    """Publish one message to each partition, through changing nodes."""
    for number in range(count):
        store(cluster[number % len(cluster)], topic, "x", params={"partition": number})


def offsets(node, topic, count):
    """Return each partition's start and end offset on its leader."""
    found = (ask(node, f"/v1/topics/{topic}?leader_of={n}")["partitions"][n] for n in range(count))
    return [(partition["low_offset"], partition["high_offset"]) for partition in found]


def test_topic_lifecycle_through_every_node(cluster):
    a, b, c, d, e = cluster
    call(a, "PUT", "orders", 201, partitions=8)
    fill(cluster, "orders", 8)
    call(b, "PUT", "orders", partitions=16, ttl_s=3_600)
    fill(cluster, "orders", 16)
    call(c, "DELETE", "orders", 204)
    for node in cluster:
        call(node, "GET", "orders", 404)
    call(d, "POST", "orders:undelete")
    fill(cluster, "orders", 16)
    assert offsets(e, "orders", 16) == [(0, 3)] * 8 + [(0, 2)] * 8
    call(e, "POST", "orders:purge")
    assert offsets(a, "orders", 16) == [(3, 3)] * 8 + [(2, 2)] * 8


def test_new_topics_accept_split_publishes_at_once(cluster):
    lines = "".join(f'{{"key":"k{number}","payload":"x"}}\n' for number in range(40))
    for at, node in enumerate(cluster):
        call(cluster[at - 1], "PUT", f"split{at}", 201, partitions=8)
        headers = {"Content-Type": "application/x-ndjson"}
        response = publish(node, f"split{at}", lines, headers=headers)
        assert response.text.count('"offset"') == 40, response.text
        assert sum(end for _, end in offsets(node, f"split{at}", 8)) == 40
        store(node, "automatic", "x")
    assert offsets(cluster[0], "automatic", 1) == [(0, 5)]


def test_retention_applies_where_the_topic_record_is_not_stored(cluster):
    call(cluster[0], "PUT", "short", 201, partitions=16)
    for _ in range(2):
        fill(cluster, "short", 16)
    call(cluster[1], "PUT", "short", retention={"count": 1})
    until(lambda: offsets(cluster[2], "short", 16) == [(1, 2)] * 16)


def test_restarted_node_learns_that_a_topic_was_recreated(cluster):
    replicas = partition_row(cluster[0], "again")["replicas"]
    node = next(node for node in reversed(cluster) if node.name not in replicas)
    rows, others = slot_rows(node), [other for other in cluster if other is not node]
    assert any(rows[slot_of("again", number)]["leader"] == node.name for number in range(16))
    call(node, "PUT", "again", 201, partitions=16)
    fill(cluster, "again", 16)
    node.kill()
    until(lambda: not {node.name, None} & {row["leader"] for row in slot_rows(others[0])})
    call(others[0], "DELETE", "again", 204)
    call(others[1], "PUT", "again", 201, partitions=16)
    for _ in range(2):
        fill(others, "again", 16)
    node.start()
    until_settled(cluster)
    fill([node], "again", 16)
    assert offsets(node, "again", 16) == [(0, 3)] * 16


def test_publish_right_after_a_deletion_goes_to_a_new_topic(cluster):
    with httpx.Client(timeout=60) as client:
        for at, node in enumerate(cluster * 3):
            call(node, "PUT", f"reused{at}", 201, partitions=16)
            url = f"{node.url}/v1/topics/reused{at}"
            assert client.delete(url).status_code == 204
            assert client.post(f"{url}/messages", content="x").status_code == 201
            assert offsets(node, f"reused{at}", 1) == [(0, 1)]


def test_ttl_in_an_unstored_partition_prevents_compaction(cluster):
    node, rows = cluster[0], slot_rows(cluster[0])
    leader = rows[slot_of("prices", 0)]["leader"]
    number = next(n for n in range(32) if leader not in rows[slot_of("prices", n)]["replicas"])
    call(node, "PUT", "prices", 201, partitions=32, ttl_s=3_600)
    store(node, "prices", "x", params={"partition": number})
    error = call(node, "PUT", "prices", 409, ttl_s=0, cleanup_policy="compact")
    assert f"partition {number} have a TTL" in error["detail"]
    call(node, "PUT", "rates", 201, partitions=32)
    store(node, "rates", "x")
    assert call(node, "PUT", "rates", cleanup_policy="compact")["config"]["compaction"]
