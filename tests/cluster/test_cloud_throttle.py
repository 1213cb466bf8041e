"""A filling disk slows down the publishers of a cluster, through whichever node they connect."""

import random

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.limits import KIB, MIB
from tests.support.api.tiers import metric
from tests.support.cloud import servers
from tests.support.cloud.tier import minio_place, settings_of
from tests.support.nodes.sharded import slot_rows, start_sharded

__all__ = ["minio_place"]  # a fixture
pytestmark = [pytest.mark.long, pytest.mark.needs("minio"), pytest.mark.timeout(600)]


@pytest.mark.no_failover
def test_forwarded_publishes_are_slowed_before_any_is_rejected(nodes, minio_place):
    keys = minio_place.access_key, minio_place.secret_key
    cluster = start_sharded(
        nodes,
        4,
        **settings_of(minio_place.url, servers.new_bucket(), *keys),
        SPRAWL_STORAGE_DISK_MAX_SIZE=str(48 * MIB),
        SPRAWL_STORAGE_CLOUD_UPLOAD_RATE=str(MIB // 4),
    )
    row = slot_rows(cluster[0])[slot_of("a", 0)]
    leader = next(node for node in cluster if node.name == row["leader"])
    outsider = next(node for node in cluster if node.name not in row["replicas"])
    with httpx.Client(base_url=f"{outsider.url}/v1/topics", timeout=60) as client:
        client.put("a", json={"partitions": 1}).raise_for_status()
        payloads = (random.randbytes(256 * KIB) for _ in range(1_000))
        responses = (client.post("a/messages", content=payload) for payload in payloads)
        rejection = next(response for response in responses if response.status_code != 201)
    assert rejection.status_code == 507, rejection.text
    assert metric(leader, "sprawl_cloud_throttled_milliseconds_total") > 0
