"""The concurrency, memory bound and progress reports of the bucket tools."""

import threading

import pytest

from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.layout import MANIFESTS_PREFIX
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.progress import Progress
from sprawl.cloud.tools.verify import verify
from sprawl.limits import MIB
from sprawl.system.clock import SystemClock
from tests.models.bucket import filled
from tests.unit.cloud.restores import open_bucket, restored


def test_large_items_wait_until_earlier_results_are_consumed():
    started = []
    for number, result in run_concurrently(started.append, range(20), lambda _: 100 * MIB):
        result.result()
        assert max(started) <= number + 1
    assert sorted(started) == list(range(20))


def test_verify_and_restore_request_manifests_concurrently(tmp_path, monkeypatch):
    made, read, lines = filled(tmp_path), Bucket.read, []
    count = len(list(made.top.glob("data/*/*")))
    barrier = threading.Barrier(count, timeout=60)

    def read_together(bucket, key):
        if key.startswith(MANIFESTS_PREFIX):
            barrier.wait()
        return read(bucket, key)

    monkeypatch.setattr(Bucket, "read", read_together)
    summary = verify(open_bucket(made), pytest.fail, Progress(lines.append, SystemClock()))
    assert summary.manifests == restored(made, tmp_path / "data")[0].segments == count > 1
    assert "Verifying segments" in lines
