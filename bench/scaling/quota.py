"""Limit the CPU time of processes with temporary cgroups (Linux, v1 or v2, usually as root)."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.peers.measure import Missing

PERIOD_US = 20_000


class Quota:
    """A cgroup with a CPU limit."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def add(self, pid: int) -> None:
        """Make another process share the limit."""
        (self._path / "cgroup.procs").write_text(str(pid))

    def raise_weight(self) -> None:
        """Give the group ten times the default weight, so that it gets its quota on a busy host."""
        if (self._path / "cpu.weight").exists():
            (self._path / "cpu.weight").write_text("1000")
        else:
            (self._path / "cpu.shares").write_text("10240")

    def periods(self) -> tuple[int, int]:
        """Return the number of elapsed periods, and of those in which the limit was reached."""
        stats = dict(line.split() for line in (self._path / "cpu.stat").read_text().splitlines())
        return int(stats["nr_periods"]), int(stats["nr_throttled"])


def throttled_shares(quotas: Sequence[Quota], seconds: float) -> list[float]:
    """Wait, and return the share of that time's periods in which each quota was used up."""
    before = [quota.periods() for quota in quotas]
    time.sleep(seconds)
    pairs = zip(before, (quota.periods() for quota in quotas), strict=True)
    return [(new[1] - old[1]) / max(new[0] - old[0], 1) for old, new in pairs]


def locate(
    memberships: str, root: Path = Path("/sys/fs/cgroup"), controller: str = "cpu"
) -> tuple[Path, Path]:
    """Return a process's cgroup, given ``/proc/PID/cgroup``, and the parent for new cgroups."""
    rows = [line.split(":", 2) for line in memberships.splitlines()]
    paths = {name: path.lstrip("/") for _, names, path in rows for name in names.split(",")}
    if controller in paths:
        current = root / controller / paths[controller]
        return current, current
    current = root / paths.get("", "")
    # In v2, only the root may both contain processes and pass controllers to its children.
    for parent in (current, *current.parents):
        enabled = parent / "cgroup.subtree_control"
        if enabled.exists() and controller in enabled.read_text().split():
            return current, parent
    raise Missing(f"no cgroup at or above {current} has {controller} in its cgroup.subtree_control")


@contextmanager
def cpu_quota(pid: int, cores: float) -> Iterator[Quota]:
    """Limit a process to ``cores`` for the duration of the block."""
    current, parent = locate(Path(f"/proc/{pid}/cgroup").read_text())
    path = parent / f"sprawl-bench-{os.getpid()}-{pid}"
    try:
        path.mkdir()
    except OSError as error:
        raise Missing(f"CPU quotas need write access to {parent}: {error}") from error
    try:
        quota_us = round(cores * PERIOD_US)
        if (path / "cpu.max").exists():
            (path / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        else:
            (path / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (path / "cpu.cfs_quota_us").write_text(str(quota_us))
        (path / "cgroup.procs").write_text(str(pid))
        yield Quota(path)
    finally:
        for member in (path / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (current / "cgroup.procs").write_text(member)
        path.rmdir()
