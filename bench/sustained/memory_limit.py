"""Limit a server's memory, page cache included, with a temporary cgroup (usually needs root)."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.nodes import until
from bench.peers.measure import Missing
from bench.scaling.quota import locate


@dataclass(frozen=True)
class MemoryGroup:
    """A memory cgroup, v1 or v2."""

    path: Path

    @property
    def wrapper(self) -> list[str]:
        """A command prefix that joins the group first, so that all later pages are charged to it."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs")]

    def limit(self, size_bytes: int) -> None:
        """Set the limit. The kernel evicts cached pages until the group fits."""
        name = "memory.max" if (self.path / "memory.max").exists() else "memory.limit_in_bytes"
        (self.path / name).write_text(str(size_bytes))

    def kills_count(self) -> int:
        """Return the number of processes that the kernel has killed for exceeding the limit."""
        name = "memory.events" if (self.path / "memory.max").exists() else "memory.oom_control"
        words = (self.path / name).read_text().split()
        return int(words[words.index("oom_kill") + 1])


@contextmanager
def memory_group() -> Iterator[MemoryGroup]:
    """Create a group without a limit. Its processes must be stopped before the block ends."""
    _, parent = locate(Path("/proc/self/cgroup").read_text(), controller="memory")
    path = parent / f"sprawl-bench-{os.getpid()}"
    try:
        path.mkdir()
    except OSError as error:
        raise Missing(f"a memory limit needs write access to {parent}: {error}") from error
    try:
        yield MemoryGroup(path)
    finally:
        until(lambda: not (path / "cgroup.procs").read_text())
        path.rmdir()
