"""Rows P1, P5 and D1 for commits that take several concurrent direct writes."""

from pathlib import Path

import pytest

from tests.faults.churn import VOLUME_BYTES
from tests.faults.faults import DiskFull, Kill9, PowerCut, SyscallError
from tests.faults.harness import FORM, Harness, per_form
from tests.faults.stored_log import log_files, traced_paths
from tests.faults.workload import Workload
from tests.faults.write_ahead import begin_writing_ahead, wait_for_write_ahead
from tests.models.log_files import find_extents
from tests.support.system.volume import Volume

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600)]


def begin(harness: Harness) -> Workload:
    harness.node.program = "direct-writes"
    # Small windows make the job thread write often.
    harness.node.settings["SPRAWL_STORAGE_MEMORY_MAX_SIZE"] = str(16 << 20)
    workload = harness.begin(body_bytes=700_000, producers=2, readers=1, pace_s=0.1, answer_s=2)
    workload.wait_for(3)
    return workload


def verify(harness: Harness, workload: Workload) -> None:
    workload.wait_for(3)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()
    assert "corrupt" not in harness.node.log.read_text()


@pytest.mark.P1
@pytest.mark.needs("power-cut")
@pytest.mark.skipif(FORM == "test", reason="a longer form")
def test_a_power_cut_loses_no_direct_write(tmp_path: Path, seed: int) -> None:
    with (
        Volume(tmp_path / "volume", VOLUME_BYTES) as volume,
        Harness(tmp_path, volume.path / "data", seed) as harness,
    ):
        workload = begin(harness)
        for _ in range(per_form(0, 3, 30)):
            workload.wait_for(harness.draw.randint(1, 8))
            with PowerCut(harness.history, volume).active(harness.node):
                harness.node.start()
        verify(harness, workload)


@pytest.mark.P1
@pytest.mark.needs("power-cut")
@pytest.mark.skipif(FORM == "test", reason="a longer form")
def test_a_power_cut_while_two_commits_are_in_flight_loses_nothing(
    tmp_path: Path, seed: int
) -> None:
    with (
        Volume(tmp_path / "volume", 1 << 30) as volume,
        Harness(tmp_path, volume.path / "data", seed) as harness,
    ):
        workload = begin_writing_ahead(harness)
        for _ in range(per_form(0, 2, 10)):
            wait_for_write_ahead(harness, workload)
            with PowerCut(harness.history, volume).active(harness.node):
                harness.node.start()
        verify(harness, workload)


@pytest.mark.P5
@pytest.mark.needs("strace")
def test_a_sync_that_finds_the_disk_full_is_retried_after_a_write_ahead(harness: Harness) -> None:
    workload, trace = begin_writing_ahead(harness), harness.folder / "trace"
    paths = traced_paths(harness.directory, only_log_files=True)
    with SyscallError(harness.history, trace, "fdatasync", "ENOSPC", "2", paths).active(
        harness.node
    ):
        workload.wait_until(lambda: "INJECTED" in trace.read_text())
    workload.wait_for(8)
    # The restart reads from the files what the node had in memory.
    with Kill9(harness.history).active(harness.node):
        harness.node.start()
    verify(harness, workload)


@pytest.mark.P5
@pytest.mark.needs("strace")
def test_an_abandoned_write_ahead_leaves_nothing_beyond_its_file(harness: Harness) -> None:
    """An erasure overwrites only the preallocated range."""
    workload, trace = begin_writing_ahead(harness, "small-direct-files"), harness.folder / "trace"
    paths = [log_files(harness.directory)[0].with_name(f"{one:020}") for one in range(1, 80)]
    with SyscallError(harness.history, trace, "fdatasync", "ENOSPC", "2+3", paths).active(
        harness.node
    ):
        workload.wait_until(lambda: trace.read_text().count("INJECTED") >= 8)
    workload.wait_for(4)
    with Kill9(harness.history).active(harness.node):
        # The last files may have a write in progress.
        for path in log_files(harness.directory)[:-3]:
            ends = [one.end_offset for one in find_extents(path.read_bytes())]
            assert path.stat().st_size <= max([2 << 20, *ends]), path
        harness.node.start()
    verify(harness, workload)


@pytest.mark.D1
@pytest.mark.needs("power-cut")
def test_direct_writes_resume_after_a_full_disk(tmp_path: Path, seed: int) -> None:
    with (
        Volume(tmp_path / "volume", VOLUME_BYTES) as volume,
        Harness(tmp_path, volume.path / "data", seed) as harness,
    ):
        workload = begin(harness)
        with DiskFull(harness.history, harness.draw.randrange(1 << 20)).active(volume):
            workload.wait_until(lambda: workload.statuses.get(507, 0) > 3)
        verify(harness, workload)


@pytest.mark.P5
@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    ("call", "target"),
    [("io_getevents", "any"), ("pwritev", "log"), ("fdatasync", "log"), ("fdatasync", "lmdb")],
)
def test_one_io_error_on_either_thread_stops_the_node(
    harness: Harness, call: str, target: str
) -> None:
    workload, directory = begin(harness), harness.directory
    log_paths = traced_paths(directory, only_log_files=True)
    paths = {"any": [], "log": log_paths, "lmdb": [directory / "log/data.mdb"]}[target]
    fault = SyscallError(harness.history, harness.folder / "trace", call, "EIO", "1", paths)
    with fault.active(harness.node):
        assert harness.node.wait(60) > 0
    text = harness.node.log.read_text()
    assert "Input/output error" in text and "Traceback" not in text, text[-2_000:]
    harness.node.start()
    verify(harness, workload)


@pytest.mark.P5
@pytest.mark.needs("strace")
@pytest.mark.parametrize(("call", "error"), [("io_submit", "EAGAIN"), ("pwritev", "EINVAL")])
def test_a_rejected_direct_write_is_completed_another_way(
    harness: Harness, call: str, error: str
) -> None:
    workload, trace = begin(harness), harness.folder / "trace"
    with SyscallError(harness.history, trace, call, error, "1").active(harness.node):
        workload.wait_until(lambda: "INJECTED" in trace.read_text())
    verify(harness, workload)
