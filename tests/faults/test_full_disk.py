"""Row D1: the disk fills up, gradually or suddenly, and space is freed again."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.faults.churn import LARGE_BYTES, MESSAGES_PER_FILE, SMALL_FILES, VOLUME_BYTES, Churn
from tests.faults.faults import DiskFull, Kill9, SyscallError
from tests.faults.harness import Harness, per_form
from tests.faults.stored_log import traced_paths
from tests.faults.workload import Workload
from tests.support.api.tiers import post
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
    """Read ten messages. A response from disk ends with its page, so it can have fewer."""
    count, start = 0, 0
    while count < 10:
        query = {"partition": 0, "limit": 10, "from": f"offset:{start}"}
        read = httpx.get(f"{node.url}/v1/topics/faults-0/messages", params=query, timeout=60)
        assert read.status_code == 200 and read.json()["messages"], read.text
        messages = read.json()["messages"]
        count, start = count + len(messages), messages[-1]["offset"] + 1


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


@pytest.fixture
def large_volume(tmp_path: Path) -> Iterator[Volume]:
    with Volume(tmp_path / "volume", VOLUME_BYTES) as volume:
        yield volume


@pytest.fixture
def large_harness(tmp_path: Path, large_volume: Volume, seed: int) -> Iterator[Harness]:
    with Harness(tmp_path, large_volume.path / "data", seed, settings=SMALL_FILES) as harness:
        yield harness


@pytest.mark.needs("strace")
def test_errors_during_file_creation_or_a_rewrite_lose_nothing(harness: Harness) -> None:
    churn = Churn(harness)
    pid, trace = harness.node.pid, harness.folder / "trace"

    def fail(calls: str, error: str) -> None:
        paths = [path for path in traced_paths(harness.directory) if path.suffix == ".spare"]
        paths.append(harness.directory / "log/files")
        # Every third call fails, so the node both retries and makes progress.
        with SyscallError(harness.history, trace, calls, error, "1+3", paths).active(harness.node):
            churn.large.wait_until(
                lambda: trace.read_text().count("INJECTED") >= 2 or not harness.node.is_running()
            )

    for calls in ("openat", "fallocate,write", "pwritev", "/^rename"):
        churn.wait_for_rewrites()
        fail(calls, "ENOSPC")
    churn.wait_for_rewrites()
    assert harness.node.is_running() and harness.node.pid == pid
    # The node either discards the file, which has no acknowledged data yet, or stops.
    fail("fdatasync,fsync", "EIO")
    harness.node.kill()
    harness.node.start()
    churn.verify()


def test_a_disk_that_fills_during_rewrites_loses_nothing(
    large_harness: Harness, large_volume: Volume
) -> None:
    churn = Churn(large_harness, answer_s=1)
    for _ in range(per_form(1, 2, 20)):
        churn.wait_for_rewrites()
        fault = DiskFull(large_harness.history, large_harness.draw.randrange(2 << 20))
        with fault.active(large_volume):
            begin = refused(churn.large)

            def is_rejecting(fault: DiskFull = fault, begin: int = begin) -> bool:
                # Take whatever space the node frees.
                fault.take(large_volume.free_bytes())
                return refused(churn.large) > begin + 10

            churn.large.wait_until(is_rejecting, interval_s=0.05)
        churn.large.wait_for(10)
    churn.verify()


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_a_purge_frees_space_on_a_full_disk(
    large_harness: Harness, large_volume: Volume, restarts: bool
) -> None:
    harness = large_harness
    workload = harness.begin(
        topics=1, partitions=1, producers=2, readers=0, body_bytes=LARGE_BYTES, answer_s=1
    )
    workload.wait_for(6 * MESSAGES_PER_FILE)
    fault = DiskFull(harness.history)
    with fault.active(large_volume):
        until_full(workload)
        workload.stop()
        if restarts:
            with Kill9(harness.history).active(harness.node):
                harness.node.start()
        assert_reads_go_on(harness.node)
        response = post(harness.node, "/v1/topics/faults-0:purge", {})
        assert response.status_code == 200, response.text
        with harness.clients(topics=1, partitions=1, readers=0, body_bytes=LARGE_BYTES) as more:
            more.wait_for(MESSAGES_PER_FILE, 60)
