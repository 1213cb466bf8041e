"""The local index of a bucket counts towards the disk limit."""

import pytest

from tests.cluster.corruption import problems
from tests.support.api.calls import call, store
from tests.support.api.tiers import metric
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.polling import until

pytestmark = pytest.mark.long


def is_exceeded(node):
    """Wait for the warning, and return whether it says that the index is on top of the limit."""
    return "-strictDiskLimit is off" in until(lambda: problems(node).get("bucket_index_large"))


@pytest.mark.parametrize("program", ["sprawl", "unfinalized"])
def test_the_whole_index_counts_by_default_only_in_a_new_cluster(nodes, tmp_path, program):
    node = nodes.make("a", **settings_of(tmp_path / "objects"))
    node.program = program
    node.start()
    call(node, "PUT", "topics/t", partitions=64)
    for partition in range(64):
        store(node, "t", "x", params={"partition": partition})
    to_cloud(node, "t")

    def restart(**settings):
        assert node.stop() == 0
        node.settings |= {"SPRAWL_STORAGE_DISK_MAX_SIZE": "4096", **settings}
        node.start()

    restart()
    until(lambda: is_exceeded(node) == (program == "unfinalized"))
    restart(SPRAWL_STRICT_DISK_LIMIT="false")
    until(lambda: is_exceeded(node))
    partial_bytes = metric(node, "sprawl_disk_used_bytes")
    restart(SPRAWL_STRICT_DISK_LIMIT="true")
    until(lambda: not is_exceeded(node) and metric(node, "sprawl_disk_used_bytes") > partial_bytes)
