"""Read the CPU and memory limits of this process's control group, for cgroup v1 and v2.

A limit may be set on any ancestor, such as a pod or a systemd slice. The tightest one applies, and
usage is read from the group that sets it or, if that is hidden, the highest visible one.
Limits are read on every call because they can change at run time. Missing or unreadable files mean
that there is no limit.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

_PROC_SELF_PATH: Final = Path("/proc/self")
_FILE_BYTES_MAX: Final = 16_384
# ValueError also covers "max", which is how cgroup v2 spells "no limit".
_NO_LIMIT: Final = (OSError, ValueError, KeyError)


class CpuLimit(NamedTuple):
    """A CPU quota, and the total CPU time used by the group that has it."""

    cores: float
    used_s: float


class MemoryLimit(NamedTuple):
    """A memory limit and the usage that counts against it, without reclaimable page cache."""

    limit_bytes: int
    used_bytes: int


class _Hierarchy(NamedTuple):
    is_v2: bool
    directories: dict[PurePosixPath, Path]
    """The directory of this process's group and of each visible ancestor, by cgroup path."""


class Cgroups:
    """The control groups of the process that the ``/proc`` directory ``process`` describes."""

    def __init__(self, process: Path = _PROC_SELF_PATH) -> None:
        self._process: Final = process
        self._membership: bytes | None = None
        self._cpu = self._cpuacct = self._memory = _Hierarchy(False, {})
        self._follow_membership()

    def cpu(self, host_cores: int) -> CpuLimit | None:
        """Return the tightest CPU quota below ``host_cores``, if there is one."""
        self._follow_membership()
        tightest = None
        for group, directory in self._cpu.directories.items():
            with suppress(*_NO_LIMIT):
                cores = self._quota_cores(directory)
                if 0 < cores < (tightest.cores if tightest else host_cores):
                    tightest = CpuLimit(cores, self._cpu_used_s(group))
        return tightest

    def memory(self, host_bytes: int) -> MemoryLimit | None:
        """Return the tightest memory limit below ``host_bytes``, if there is one."""
        limit_file, usage_file, prefix = (
            ("memory.max", "memory.current", "")
            if self._memory.is_v2
            else ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
        )
        tightest = None
        directories = self._memory.directories
        top = min(directories, key=lambda group: len(group.parts), default=None)
        for group, directory in directories.items():
            with suppress(*_NO_LIMIT):
                limit = _read_int(directory / limit_file)
                if group == top and not self._memory.is_v2:
                    # A container cannot see its parent's files, and ECS sets the task's limit there.
                    inherited = _read_stats(directory / "memory.stat")
                    limit = min(limit, inherited.get("hierarchical_memory_limit", limit))
                if 0 < limit < (tightest.limit_bytes if tightest else host_bytes):
                    # Reading the log fills the page cache up to any limit, active pages included.
                    stats = _read_stats(directory / "memory.stat")
                    cache = stats[f"{prefix}active_file"] + stats[f"{prefix}inactive_file"]
                    tightest = MemoryLimit(limit, max(_read_int(directory / usage_file) - cache, 0))
        return tightest

    def _follow_membership(self) -> None:
        """Locate the groups again if the process was moved, as by ``cgclassify``."""
        with suppress(OSError):
            if (membership := _read_bytes(f"{self._process}/cgroup")) != self._membership:
                self._membership = membership
                self._cpu, self._cpuacct, self._memory = (
                    _find_hierarchy(self._process, name) for name in ("cpu", "cpuacct", "memory")
                )

    def _quota_cores(self, directory: Path) -> float:
        if self._cpu.is_v2:
            quota, period = map(int, _read_bytes(f"{directory}/cpu.max").split())
        else:
            quota = _read_int(f"{directory}/cpu.cfs_quota_us")
            period = _read_int(f"{directory}/cpu.cfs_period_us")
        return quota / period

    def _cpu_used_s(self, group: PurePosixPath) -> float:
        if self._cpu.is_v2:
            return _read_stats(self._cpu.directories[group] / "cpu.stat")["usage_usec"] / 1e6
        if group not in self._cpuacct.directories:
            # In v1, accounting may be a separate hierarchy that lacks the group.
            return time.process_time()
        return _read_int(self._cpuacct.directories[group] / "cpuacct.usage") / 1e9


def _find_hierarchy(process: Path, controller: str) -> _Hierarchy:
    with suppress(*_NO_LIMIT):
        groups = {}
        for line in (process / "cgroup").read_text(errors="surrogateescape").splitlines():
            _, controllers, path = line.split(":", 2)
            for name in controllers.split(","):
                groups[name] = PurePosixPath(path)
        # The v2 hierarchy has an empty name, and owns each controller that v1 does not.
        name = controller if controller in groups else ""
        own = groups[name]
        for root, mount_point in _mounts(process, name):
            # A container usually mounts only its own subtree.
            visible = [group for group in (own, *own.parents) if group.is_relative_to(root)]
            if visible:
                directories = {group: mount_point / group.relative_to(root) for group in visible}
                return _Hierarchy(not name, directories)
    return _Hierarchy(False, {})


def _mounts(process: Path, controller: str) -> Iterator[tuple[str, Path]]:
    """Yield the root and mount point of each mount of a v1 controller, or of v2 if it is empty."""
    for line in (process / "mountinfo").read_text(errors="surrogateescape").splitlines():
        mount, _, file_system = line.partition(" - ")
        kind, *_, options = file_system.split(" ")
        is_v1_match = kind == "cgroup" and controller in options.split(",")
        if is_v1_match or (kind == "cgroup2" and not controller):
            # mountinfo escapes spaces and backslashes, which systemd uses in group names.
            root, mount_point = (
                field.replace(r"\040", " ").replace(r"\134", "\\") for field in mount.split()[3:5]
            )
            yield root, Path(mount_point)


def _read_bytes(path: Path | str) -> bytes:
    """Read a small file in a fraction of the time of ``Path.read_bytes``."""
    handle = os.open(path, os.O_RDONLY)
    try:
        return os.read(handle, _FILE_BYTES_MAX)
    finally:
        os.close(handle)


def _read_int(path: Path | str) -> int:
    return int(_read_bytes(path))


def _read_stats(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in map(str.split, path.read_text().splitlines())}
