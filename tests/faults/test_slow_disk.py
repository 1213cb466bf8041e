"""Row D2: a disk limited to 1 MB/s."""

from pathlib import Path

import httpx
import pytest

from tests.faults.faults import SlowDisk
from tests.faults.harness import Harness, note_result, per_form
from tests.support.system.volume import Volume

pytestmark = [
    pytest.mark.fault,
    pytest.mark.D2,
    pytest.mark.timeout(3_600),
    pytest.mark.needs("power-cut", "slow-disk"),
    pytest.mark.skipif(per_form(0, 0, 1) == 0, reason="make faults"),
]

_BYTES_A_SECOND = 1_000_000
_MEMORY_BYTES = 16 << 20
_BODY_BYTES = 32_768
# Unflushed data may fill half of memory. Half of that is certain to be accepted.
_TAKEN_COUNT = _MEMORY_BYTES // 2 // 2 // _BODY_BYTES
_REFUSED_COUNT = 50
_VOLUME_BYTES = 1 << 30
_TIMES = 10


def test_a_slow_disk_does_not_block_memory_publishes_below_the_backlog_limit(
    tmp_path: Path, seed: int
) -> None:
    settings = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(_MEMORY_BYTES)}
    with (
        Volume(tmp_path / "volume", _VOLUME_BYTES) as volume,
        Harness(tmp_path, volume.path / "data", seed, settings=settings) as harness,
    ):
        durable = harness.begin(level="disk", producers=2)
        pid = harness.node.pid
        for _ in range(_TIMES):
            durable.wait_for(100)
            quick = harness.clients(level="memory", producers=4, readers=0, body_bytes=_BODY_BYTES)
            with SlowDisk(harness.history, _BYTES_A_SECOND).active(volume), quick:
                quick.wait_for(_TAKEN_COUNT)
                quick.wait_until(lambda: quick.statuses.get(503, 0) >= _REFUSED_COUNT)  # noqa: B023
                read = httpx.get(
                    f"{harness.node.url}/v1/topics/faults-0/messages?limit=10", timeout=60
                )
                assert read.status_code == 200 and len(read.json()["messages"]) == 10
            assert quick.statuses.keys() <= {201, 503, None}, quick.statuses
        durable.wait_for(100)
        assert harness.node.is_running() and harness.node.pid == pid
        report = harness.check_history(durable)
        assert report.is_good, report.lines()
        figures = {
            "times": _TIMES,
            "acknowledged at disk": report.figures["acknowledged at disk"],
            "acknowledged at memory": report.figures["acknowledged at memory"],
            "lost": 0,
        }
        note_result("D2", "a disk of 1 MB a second", seed, figures)
