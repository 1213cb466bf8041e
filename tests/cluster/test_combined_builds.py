"""Leaders upload several small windows in one build."""

import secrets
import time

import pytest

from sprawl._native import SegmentManifest
from sprawl.cloud.tools.verify import verify
from tests.support.api.calls import call
from tests.support.api.compaction import read
from tests.support.api.tiers import tiers
from tests.support.cloud.merging import merge_segments
from tests.support.cloud.payloads import open_bucket
from tests.support.cloud.tier import cloud
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

__all__ = ["cloud"]  # fixtures
pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

TOPICS = "abcdefgh"


@pytest.mark.parametrize("kind", ["folder"])
def test_four_nodes_combine_windows_with_transactions(nodes, cloud, tmp_path):
    ages = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1", "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": "40"}
    cluster = start_sharded(nodes, 4, "merging", **(cloud | ages))
    values = [secrets.token_hex(50) for _ in range(12)]
    for value in values:
        messages = [{"topic": topic, "payload": value} for topic in TOPICS]
        call(cluster[0], "POST", "transactions", messages=messages)
        # The nodes seal a window every second.
        time.sleep(1)
    time.sleep(30)

    def is_uploaded(node):
        found = tiers(node)
        return found["memory"]["messages"] == found["disk"]["messages"] == 0

    until(lambda: all(map(is_uploaded, cluster)))
    paths = tmp_path.rglob("_sprawl/manifest/*/*")
    spans = [span for path in paths for span in SegmentManifest(path.read_bytes()).partitions]
    assert len(TOPICS) <= len(spans) < len(TOPICS) * len(values) * 2 // 3
    merge_segments(cluster)
    report = verify(open_bucket(cloud), lambda key, why: pytest.fail(f"{key}: {why}"))
    assert report.records == len(TOPICS) * len(values)
    for topic in TOPICS:
        assert [one[-1] for one in read(cluster[1], topic)] == values
