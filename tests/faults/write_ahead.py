"""A workload under which a node writes each commit while the previous one is being synced."""

from contextlib import suppress
from pathlib import Path

from tests.faults.harness import Harness
from tests.faults.io_shim import LOG_FILES, IoFault
from tests.faults.workload import Workload


def begin_writing_ahead(harness: Harness, program: str = "direct-writes") -> Workload:
    """Start a node with direct writes and slow syncs, and return once it has written ahead."""
    harness.node.program = program
    harness.node.settings |= IoFault("slow-sync", LOG_FILES).build_environment(harness.folder)
    workload = harness.begin(body_bytes=1 << 20, producers=4, readers=0, answer_s=5)
    wait_for_write_ahead(harness, workload)
    return workload


def wait_for_write_ahead(harness: Harness, workload: Workload) -> None:
    """Wait until the node has started to write a commit during the previous one's sync."""
    before = _bytes_written_ahead(harness.node.pid)
    workload.wait_until(lambda: _bytes_written_ahead(harness.node.pid) > before)


def _bytes_written_ahead(pid: int) -> int:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        # Other threads may end at any time.
        with suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "comm").read_text().strip() == "sprawl-ahead":
                return int((thread / "io").read_text().partition("\nwrite_bytes:")[2].split()[0])
    return 0
