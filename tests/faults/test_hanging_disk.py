"""Row D2: a disk that blocks all writes, and a disk with slow syncs."""

import time
from pathlib import Path

import httpx
import pytest

from tests.faults.faults import HangingDisk, SyscallDelay
from tests.faults.harness import Harness, note_result, per_form
from tests.support.system.volume import Volume

pytestmark = [
    pytest.mark.fault,
    pytest.mark.D2,
    pytest.mark.timeout(3_600),
    pytest.mark.skipif(per_form(0, 1, 1) == 0, reason="make faults"),
]

_MEMORY_BYTES = 16 << 20
_BODY_BYTES = 32_768
# Unflushed data may fill half of memory. Half of that is certain to be accepted.
_TAKEN_COUNT = _MEMORY_BYTES // 2 // 2 // _BODY_BYTES
_REFUSED_COUNT = 50
_VOLUME_BYTES = 1 << 30
_DURABLE_PRODUCERS = 2
# Long enough for the node's once-a-second maintenance to access the log.
_HANG_S = 10


@pytest.mark.needs("power-cut")
def test_a_hanging_disk_blocks_only_durable_publishes(tmp_path: Path, seed: int) -> None:
    settings = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(_MEMORY_BYTES)}
    times = per_form(0, 1, 10)
    with (
        Volume(tmp_path / "volume", _VOLUME_BYTES) as volume,
        Harness(tmp_path, volume.path / "data", seed, settings=settings) as harness,
    ):
        durable = harness.begin(level="disk", producers=_DURABLE_PRODUCERS)
        pid = harness.node.pid
        for _ in range(times):
            durable.wait_for(100)
            quick = harness.clients(level="memory", producers=4, readers=0, body_bytes=_BODY_BYTES)
            # On failure, thaw the disk before waiting for the clients.
            with quick, HangingDisk(harness.history).active(volume):
                end_s = time.monotonic() + _HANG_S
                durable_count = durable.acked_count
                goal = quick.acked_count + _TAKEN_COUNT
                # Messages accepted as the disk began to hang also count towards the limit.
                quick.wait_until(
                    lambda: quick.acked_count >= goal or 503 in quick.statuses  # noqa: B023
                )
                quick.wait_until(lambda: time.monotonic() >= end_s)  # noqa: B023
                refused_count = quick.statuses.get(503, 0) + _REFUSED_COUNT
                quick.wait_until(lambda: quick.statuses.get(503, 0) >= refused_count)  # noqa: B023
                read = httpx.get(
                    f"{harness.node.url}/v1/topics/faults-0/messages?limit=10", timeout=60
                )
                assert read.status_code == 200 and len(read.json()["messages"]) == 10
                # One already synced publish per producer may still be acknowledged.
                assert durable.acked_count <= durable_count + _DURABLE_PRODUCERS
            assert quick.statuses.keys() <= {201, 503}, quick.statuses
        durable.wait_for(100)
        assert harness.node.is_running() and harness.node.pid == pid
        report = harness.check_history(durable)
        assert report.is_good, report.lines()
        figures = {
            "times": times,
            "seconds each": _HANG_S,
            "acknowledged at disk": report.figures["acknowledged at disk"],
            "acknowledged at memory": report.figures["acknowledged at memory"],
            "lost": 0,
        }
        note_result("D2-hang", "a disk that hangs", seed, figures)


@pytest.mark.needs("strace")
@pytest.mark.parametrize("delay_ms", [20, 200, 2_000])
def test_slow_syncs_do_not_block_memory_publishes(harness: Harness, delay_ms: int) -> None:
    durable = harness.begin(level="disk", producers=_DURABLE_PRODUCERS)
    pid = harness.node.pid
    durable.wait_for(100)
    quick = harness.clients(level="memory", producers=4, readers=0, pace_s=0.01)
    trace = harness.folder / "trace"
    fault = SyscallDelay(harness.history, trace, "fdatasync", delay_ms)
    with fault.active(harness.node), quick:
        quick.wait_for(500)
        durable.wait_for(_DURABLE_PRODUCERS)
    assert "(DELAYED)" in trace.read_text()
    assert quick.statuses.keys() == {201}, quick.statuses
    durable.wait_for(100)
    assert harness.node.is_running() and harness.node.pid == pid
    report = harness.check_history(durable)
    assert report.is_good, report.lines()
