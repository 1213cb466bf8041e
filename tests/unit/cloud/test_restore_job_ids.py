"""A restore from the bucket reads job ids from segments that are archived or being merged."""

import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final
from unittest.mock import patch

import httpx
import pytest

from sprawl.cloud.store.bucket_reader import Bucket, clusters
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.layout import DATA_PREFIX, MANIFESTS_PREFIX, cluster_prefix, trash_key
from sprawl.cloud.store.location import parse_location
from sprawl.errors import ObjectArchived
from sprawl.log.checkpoint.job_ids import ALL_JOB_IDS_STATE
from sprawl.node.data import restore
from sprawl.system.clock import SystemClock
from tests.support.api.calls import call
from tests.support.api.queues import Queue
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.cluster import Nodes
from tests.unit.cloud.restores import states

pytestmark = pytest.mark.medium

WINDOWS_S: Final = {"jobs": 300, "events": 0}


@pytest.fixture(scope="module")
def uploaded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store in which each topic has a segment with one waiting message that has a key."""
    folder = tmp_path_factory.mktemp("uploaded")
    with closing(Nodes(folder)) as nodes:
        node = nodes.start("n", **settings_of(f"file://{folder}/objects", "jobs"))
        for topic, window_s in WINDOWS_S.items():
            call(node, "PUT", f"topics/{topic}", dedup_window_s=window_s)
            Queue(node, topic, topics=[topic])
            url, headers = f"{node.url}/v1/topics/{topic}/messages", {"Idempotency-Key": "waiting"}
            httpx.post(url, content="job", headers=headers).raise_for_status()
            to_cloud(node, topic)
    return folder / "objects"


@pytest.fixture
def bucket(uploaded: Path, tmp_path: Path) -> Bucket:
    objects = shutil.copytree(uploaded, tmp_path / "objects")
    store = FolderStore(parse_location(objects.as_uri(), bucket="jobs", region=""))
    return Bucket(store, next(clusters(store, SystemClock())), SystemClock())


def restore_to(path: Path, bucket: Bucket, warn: Callable[[str], None]) -> int:
    """Restore without a fault, and return the number of segments."""
    return restore.restore_directory(
        bucket,
        str(path),
        bind_port=7946,
        node_id="",
        version="1",
        clock=SystemClock(),
        fault=lambda key, reason: pytest.fail(f"{key}: {reason}"),
        warn=warn,
    ).segments


def test_an_archived_segment_is_restored_with_a_warning(bucket: Bucket, tmp_path: Path) -> None:
    warnings: list[str] = []
    with patch.object(bucket, "read_range", side_effect=ObjectArchived("it is archived")):
        assert restore_to(tmp_path / "restored", bucket, warnings.append) == len(WINDOWS_S)
    # The topic without a deduplication window is not read.
    (warning,) = warnings
    assert "job ids in 1 archived segments" in warning


def test_job_ids_are_read_from_the_trash_after_a_merge(bucket: Bucket, tmp_path: Path) -> None:
    root = tmp_path / "objects" / "jobs" / cluster_prefix(bucket.cluster_id)
    keys = [one.key for prefix in (DATA_PREFIX, MANIFESTS_PREFIX) for one in bucket.objects(prefix)]
    find_unsettled = restore.find_unsettled_offsets

    def merge_and_find(*arguments):
        for key in keys:
            (target := root / trash_key(key)).parent.mkdir(parents=True, exist_ok=True)
            (root / key).rename(target)
        return find_unsettled(*arguments)

    with patch.object(restore, "find_unsettled_offsets", merge_and_find):
        restore_to(tmp_path / "restored", bucket, pytest.fail)
    assert ALL_JOB_IDS_STATE.items() <= states(tmp_path / "restored").items()
