"""CPU quotas using cgroup v1. Requires root.

Uses only the standard library, because ``tests/support/needs.py`` imports it before installation.
"""

import os
from pathlib import Path
from typing import Final

_PROCESSORS: Final = Path("/sys/fs/cgroup/cpu")


def new_quota(share: float) -> Path:
    """Create a cgroup limited to ``share`` of one CPU and return its path. May raise OSError."""
    group = _PROCESSORS / f"sprawl-faults-{os.getpid()}"
    group.mkdir()
    period_us = int((group / "cpu.cfs_period_us").read_text())
    (group / "cpu.cfs_quota_us").write_text(str(int(share * period_us)))
    return group
