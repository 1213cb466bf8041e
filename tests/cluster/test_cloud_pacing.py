"""A paced upload that is in progress continues at full speed once something waits for it."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from sprawl._native import slot_of
from sprawl.limits import KIB, MIB
from tests.support.api.calls import store
from tests.support.api.tiers import metric, post, to_disk
from tests.support.cloud.tier import settings_of
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.nodes.variants.stalled_pacing import STALLED
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

PAYLOAD = "x" * (512 * KIB)


def cloud_worker_priorities(pid):
    """Return the scheduling policy and niceness of each thread of a node's cloud worker."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_child = f"\nPPid:\t{pid}\n" in (process / "status").read_text()
            if is_child and b"stalled_pacing" in (process / "cmdline").read_bytes():
                found |= {priority(int(task.name)) for task in (process / "task").iterdir()}
    return found


def priority(pid):
    return os.sched_getscheduler(pid), os.getpriority(os.PRIO_PROCESS, pid)


@pytest.mark.parametrize("count", [1, 4])
def test_flush_and_filling_disk_expedite_a_running_upload(nodes, tmp_path, count):
    settings = settings_of(f"file://{tmp_path}/objects", "messages") | {
        "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": "1",
        "SPRAWL_STORAGE_DISK_MAX_SIZE": str(64 * MIB),
    }
    if count == 1:
        leader = entry = nodes.make("n0", **settings)
        leader.program = "stalled-pacing"
        leader.start()
    else:
        cluster = start_sharded(nodes, count, "stalled-pacing", **settings)
        row = slot_rows(cluster[0])[slot_of("a", 0)]
        leader = next(node for node in cluster if node.name == row["leader"])
        entry = next(node for node in cluster if node.name not in row["replicas"])

    def uploaded_bytes():
        return metric(leader, "sprawl_cloud_uploaded_bytes_total")

    def stall_an_upload():
        stalls = leader.log.read_text().count(STALLED)
        for _ in range(6):
            store(entry, "a", PAYLOAD)
        to_disk(leader, "a")
        until(lambda: leader.log.read_text().count(STALLED) > stalls, "an upload is paced")

    stall_an_upload()
    if sys.platform == "linux":
        # A lower priority could not be raised again, and would starve on a busy host.
        assert cloud_worker_priorities(leader.pid) == {priority(leader.pid)}
    assert uploaded_bytes() == 0
    post(entry, "/store/tiers", {"topic": "a", "tier": "cloud"})
    until(lambda: not metric(leader, "sprawl_cloud_waiting_windows"), "the flush completes")

    stall_an_upload()
    before = uploaded_bytes()
    for _ in range(56 * MIB // len(PAYLOAD)):
        store(entry, "a", PAYLOAD)
    until(lambda: uploaded_bytes() > before, "the filling disk expedites the upload")
