"""Wait for the disk to finish the work that an earlier sample left.

A file system that discards deleted blocks does so in the background. That stalls the next system's
fsyncs, and so would count against only the systems that sync.
"""

import os
import tempfile
import time
from pathlib import Path

INTERVAL_S = 1.0
DEADLINE_S = 60.0
BUSY_SHARE_MAX = 0.05
# The index of ``io_ticks``; see Documentation/block/stat.rst in Linux.
_BUSY_MS_FIELD = 9
STALL_S = 0.05
QUIET_S = 10.0
SYNC_INTERVAL_S = 0.01
STALLS_DEADLINE_S = 120.0


def wait_for_idle_disk(directory: Path) -> None:
    """Return once the directory's disk is idle, or at once if it is not on a block device."""
    device = directory.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not stat.exists():
        return

    def busy_s() -> float:
        return int(stat.read_text().split()[_BUSY_MS_FIELD]) / 1e3

    os.sync()
    deadline_s = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline_s:
        before_s = busy_s()
        time.sleep(INTERVAL_S)
        if busy_s() - before_s <= BUSY_SHARE_MAX * INTERVAL_S:
            return


def wait_for_steady_syncs(directory: Path) -> bool:
    """Wait until no fdatasync has stalled for ``QUIET_S``. Return False at the deadline.

    A virtual disk can look idle while its host is still writing back gigabytes, and then stalls
    every few seconds.
    """
    os.sync()
    with tempfile.TemporaryFile(dir=directory) as file:
        start_s = quiet_since_s = now_s = time.monotonic()
        while now_s - quiet_since_s < QUIET_S and now_s - start_s < STALLS_DEADLINE_S:
            time.sleep(SYNC_INTERVAL_S)
            before_s = time.monotonic()
            os.pwrite(file.fileno(), bytes(4096), 0)
            os.fdatasync(file.fileno())
            if (now_s := time.monotonic()) - before_s > STALL_S:
                quiet_since_s = now_s
    return now_s - quiet_since_s >= QUIET_S
