"""Row D1: the disk fills up, gradually or suddenly, and space is freed again."""

import httpx
import pytest

from tests.faults.faults import DiskFull
from tests.faults.harness import Harness, per_form
from tests.faults.workload import Workload
from tests.support.nodes.process import NodeProcess
from tests.support.system.volume import Volume

pytestmark = [
    pytest.mark.fault,
    pytest.mark.D1,
    pytest.mark.timeout(600),
    pytest.mark.needs("power-cut"),
]
_REFUSED = 50


def refused(workload: Workload) -> int:
    return workload.statuses.get(507, 0)


def until_full(workload: Workload) -> None:
    begin = refused(workload)
    workload.wait_until(lambda: refused(workload) >= begin + _REFUSED, 120)


def assert_reads_go_on(node: NodeProcess) -> None:
    read = httpx.get(f"{node.url}/v1/topics/faults-0/messages?partition=0&limit=10", timeout=60)
    assert read.status_code == 200 and len(read.json()["messages"]) == 10


@pytest.mark.parametrize("leave_bytes", [0, 4 << 20], ids=["at-once", "gradually"])
def test_a_full_disk_rejects_writes_serves_reads_and_recovers(
    volume_harness: Harness, volume: Volume, leave_bytes: int
) -> None:
    fill(volume_harness, volume, leave_bytes, per_form(1, 2, 20))


def fill(harness: Harness, volume: Volume, leave_bytes: int, count: int) -> None:
    """Fills the volume ``count`` times."""
    # Requests blocked on a full disk get no response, so time out early and retry.
    workload = harness.begin(body_bytes=4_096, answer_s=1)
    workload.wait_for(200)
    pid = harness.node.pid
    for _ in range(count):
        fault = DiskFull(harness.history, leave_bytes)
        with fault.active(volume):
            until_full(workload)
            assert_reads_go_on(harness.node)
        workload.wait_for(100)
    assert harness.node.is_running() and harness.node.pid == pid, (
        "it must recover without a restart"
    )
    report = harness.check_history(workload)
    assert report.is_good, report.lines()
