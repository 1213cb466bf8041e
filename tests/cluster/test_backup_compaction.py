"""A backup while compaction replaces the segments that it copies."""

import httpx
import pytest

from tests.cluster.backup_workload import bucket_options
from tests.support.api.backups import create_backup_with_hook, restore_and_start
from tests.support.api.calls import ask, call
from tests.support.api.compaction import compact, read, write
from tests.support.api.tiers import post
from tests.support.cloud.compacted_topic import upload
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.no_failover


def start_with_segment(nodes, size, objects):
    settings = settings_of(objects)
    cluster = start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("a", **settings)]
    call(cluster[0], "PUT", "topics/state", cleanup_policy="compact")
    write(cluster[0], "state", "changed=old", "kept=old")
    upload(*cluster)
    return cluster


def assert_restores_old_values(nodes, directory):
    objects = directory / "new-objects"
    node = nodes.make("restored", **settings_of(objects))
    restore_and_start(node, directory / "backup", *bucket_options(objects))
    assert read(node, "state") == [(0, "changed", "old"), (1, "kept", "old")]


@pytest.mark.long
@pytest.mark.parametrize("when", ["list_objects", "read_object"])
@pytest.mark.parametrize(
    "size", [pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)]
)
def test_replaced_segment_is_copied_from_the_trash(nodes, tmp_path, size, when):
    cluster = start_with_segment(nodes, size, tmp_path / "objects")
    (segment,) = tmp_path.glob("objects/**/*.parquet")

    def is_replaced():
        for node in cluster:
            compact(node)
        return not segment.exists()

    def replace_segment(step, _fields):
        if step == when and segment.exists():
            write(cluster[0], "state", "changed=new")
            upload(*cluster)
            until(is_replaced)

    create_backup_with_hook(cluster[0], tmp_path / "backup", replace_segment)
    assert not segment.exists()
    # A backup that started over would have the new value.
    assert_restores_old_values(nodes, tmp_path)


@pytest.mark.medium
def test_value_that_is_overwritten_after_the_cut_stays_in_the_backup(nodes, tmp_path):
    (node,) = start_with_segment(nodes, 1, tmp_path / "objects")
    responses = []

    def overwrite_and_compact(step, _fields):
        if step == "entries" and not responses:
            write(node, "state", "changed=new")
            post(node, "/store/tiers", {"topic": "state", "tier": "cloud"})
            until(lambda: ask(node, "/v1/tiers")["tiers"][-1]["segments"] == 2)
            responses.append(httpx.post(f"{node.url}/store/compact", timeout=60))

    create_backup_with_hook(node, tmp_path / "backup", overwrite_and_compact)
    assert_restores_old_values(nodes, tmp_path)
