"""The local index of a bucket counts towards the disk limit."""

import re

import pytest

from tests.cluster.corruption import problems
from tests.support.api.calls import call, store
from tests.support.api.tiers import metric
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.polling import until

pytestmark = pytest.mark.long


def test_the_whole_index_counts_towards_the_limit(nodes, tmp_path):
    node = nodes.make("a", **settings_of(tmp_path / "objects"))
    node.start()
    call(node, "PUT", "topics/t", partitions=64)
    for partition in range(64):
        store(node, "t", "x", params={"partition": partition})
    to_cloud(node, "t")

    assert node.stop() == 0
    node.settings["SPRAWL_STORAGE_DISK_MAX_SIZE"] = "4096"
    node.start()
    warning = until(lambda: problems(node).get("bucket_index_large"))
    excess_bytes = int(re.search(r"by (\d+) bytes, which leave that much less space", warning)[1])
    assert metric(node, "sprawl_disk_used_bytes") >= 1024 + excess_bytes
