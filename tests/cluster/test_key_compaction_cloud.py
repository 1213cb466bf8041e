"""Key compaction of the bucket, against MinIO."""

import shutil

import pytest

from sprawl.log.catalogue.manifest_records import next_revision_key
from tests.support.api.backups import create_backup
from tests.support.api.calls import ask, call
from tests.support.api.compaction import (
    Changelog,
    compact,
    crash_during_compaction,
    offsets_after_compaction,
    start,
    write,
)
from tests.support.api.tiers import tiers
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.queries import settings_of as folder_settings
from tests.support.cloud.tier import minio_place, restored
from tests.support.nodes.cluster import until_all_vote
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixture
pytestmark = pytest.mark.needs("minio")


@pytest.mark.long
def test_segments_shrink_and_other_topics_keep_their_rows(nodes, cloud):
    node = nodes.start("a", **cloud.settings)
    log = Changelog(node, ttl_s=86_400)
    for _ in range(2):
        log.write(node, 10)
        upload(node)
    before, plain_bytes = cloud.sizes(), ask(node, "/v1/topics/plain")["bytes"]
    log.compact_fully(node, keeps_tombstones=True)
    assert len(cloud.sizes()) == len(before)
    assert sum(cloud.sizes()) < sum(before)
    assert cloud.verify().records == tiers(node)["cloud"]["messages"]
    node.kill()
    node.start()
    assert log.is_compacted(node, keeps_tombstones=True)
    assert ask(node, "/v1/topics/plain")["bytes"] == plain_bytes


@pytest.mark.long
def test_kills_during_replacement_leave_a_bucket_that_restores(nodes, cloud, tmp_path):
    node = start(nodes, "a", **cloud.settings)
    log = Changelog(node, tombstone_retention_s=0)
    for number in range(1, 14, 2):
        log.write(node, 4)
        upload(node)
        assert crash_during_compaction(node, number)
        cloud.verify()
        node.start()
        log.check(node)
    log.compact_fully(node, keeps_tombstones=False)
    assert cloud.verify().unnamed_objects == 0
    create_backup(node, tmp_path / "backup")

    log.write(node)
    upload(node)
    assert crash_during_compaction(node, 7)
    copy = nodes.make("restored", **cloud.settings)
    restored(cloud.settings, copy.directory, copy.bind_port)
    copy.start()
    log.compact_fully(copy, keeps_tombstones=False)


@pytest.mark.long
@pytest.mark.single_leader
def test_the_next_coordinator_finishes_a_replacement(nodes, cloud):
    first = start(nodes, "a", **cloud.settings)
    others = [start(nodes, name, first, **cloud.settings) for name in "bc"]
    until_all_vote([first, *others])
    log = Changelog(first, tombstone_retention_s=0)
    for _ in range(2):
        log.write(first, 10)
        upload(first, *others)
    until(lambda: crash_during_compaction(first, 8))
    log.check(others[0])
    log.compact_fully(*others, keeps_tombstones=True)
    first.start()
    log.compact_fully(first, *others, keeps_tombstones=False)
    assert cloud.verify().unnamed_objects == 0
    others[0].kill()
    assert log.is_compacted(first, keeps_tombstones=False)


@pytest.mark.long
@pytest.mark.single_leader
def test_an_emptied_segment_is_deleted_without_harming_an_offline_replica(nodes, cloud):
    settings = cloud.settings | {"NO_GRACE": "1"}
    first = start(nodes, "a", **settings)
    second, offline = (start(nodes, name, first, **settings) for name in "bc")
    until_all_vote([first, second, offline])
    call(first, "PUT", "topics/state", cleanup_policy="compact")
    for change in ("old=1", "hot=1", "hot=2"):
        write(first, "state", change)
        upload(first, second, offline)
    offline.kill()
    until(lambda: offsets_after_compaction(first, "state") == [0, 2])
    until(lambda: len(cloud.sizes()) == 2 and not cloud.sizes("_sprawl/trash/"))
    offline.start()

    def has_applied():
        compact(offline)
        return tiers(offline)["cloud"]["messages"] < 3

    until(has_applied)
    assert tiers(offline)["cloud"]["messages"] == 2
    first.kill()
    assert offsets_after_compaction(offline, "state") == [0, 2]


def test_a_revision_without_a_manifest_is_removed(nodes, tmp_path):
    objects = tmp_path / "objects"
    node = start(nodes, "a", **folder_settings(objects))
    call(node, "PUT", "topics/state", cleanup_policy="compact")
    write(node, "state", "key=1")
    upload(node)
    node.kill()
    (segment,) = objects.rglob("*.parquet")
    shutil.copy(segment, next_revision_key(str(segment), 1))
    node.start()

    def is_removed():
        compact(node)
        return len(list(objects.rglob("*.parquet"))) == 1

    until(is_removed)
    assert offsets_after_compaction(node, "state") == [0]
