"""Wait for the disk to finish the work that an earlier sample left.

A file system that discards deleted blocks does so in the background. That stalls the next system's
fsyncs, and so would count against only the systems that sync.
"""

import os
import time
from pathlib import Path

INTERVAL_S = 1.0
DEADLINE_S = 60.0
BUSY_SHARE_MAX = 0.05
# The index of ``io_ticks``; see Documentation/block/stat.rst in Linux.
_BUSY_MS_FIELD = 9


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
