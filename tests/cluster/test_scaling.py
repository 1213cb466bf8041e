"""Larger clusters divide the data, instead of copying all of it to every node."""

import re
from statistics import fmean

import httpx
import pytest

from tests.support.api.calls import ask, payloads, retry_unavailable
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long


def fill(cluster, values):
    """Create a topic with one partition for each value, and publish through all nodes."""
    with httpx.Client(timeout=60) as client:
        urls, config = (
            [f"{node.url}/v1/topics/wide" for node in cluster],
            {"partitions": len(values)},
        )
        assert retry_unavailable(lambda: client.put(urls[0], json=config)).is_success
        for number, value in enumerate(values):
            url = f"{urls[number % len(urls)]}/messages?partition={number}"
            request = client.build_request(
                "POST", url, content=value, headers={"Idempotency-Key": str(number)}
            )
            response = retry_unavailable(lambda request=request: client.send(request))
            assert response.is_success, response.text


def written_bytes(node):
    text = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60).text
    return float(re.search(r"(?m)^sprawl_disk_commit_bytes_total (\S+)", text)[1])


@pytest.mark.no_failover
def test_six_nodes_write_three_copies_evenly(nodes):
    cluster, values = start_sharded(nodes, 6), ["x" * 32_768] * 512
    payload_bytes = sum(map(len, values))
    fill(cluster, values)
    until(lambda: sum(map(written_bytes, cluster)) >= 3 * payload_bytes)
    assert ask(cluster[-1], "/v1/topics/wide")["messages"] == len(values)
    written = [written_bytes(node) for node in cluster]
    assert sum(written) <= 3.3 * payload_bytes
    assert max(written) <= 1.3 * fmean(written)


@pytest.mark.timeout(600)
def test_24_nodes_all_lead_accept_publishes_and_serve_reads(nodes):
    cluster, values = start_sharded(nodes, 6), [f"m{number:03}" for number in range(240)]
    # Starting all at once overloads a small machine, so that heartbeats time out.
    for first in range(6, 24, 3):
        added = [nodes.make(f"n{at}", cluster[0]) for at in range(first, first + 3)]
        for node in added:
            node.spawn()
        cluster += added
        until_settled(cluster)
    rows = slot_rows(cluster[-1])
    assert {len(row["replicas"]) for row in rows} == {3}
    assert {row["leader"] for row in rows} == {node.name for node in cluster}
    fill(cluster, values)
    for node in cluster:
        assert sorted(payloads(node, "wide")) == values
