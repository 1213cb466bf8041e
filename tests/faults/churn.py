"""A load under which a node keeps creating, rewriting and recycling log files.

Large messages bypass the journal, and small ones wait in it for the next extent. Retention keeps
only the newest messages of all topics but the first, so every window soon needs cleaning.
Files alternate between direct and buffered writes.
"""

from typing import Any, Final

from sprawl.limits import LOG_FILE_SHARE
from tests.faults.checker import Report
from tests.faults.harness import Harness, per_form
from tests.faults.workload import Workload
from tests.support.api.tiers import metric

FILE_BYTES: Final = per_form(4, 4, 16) << 20
# A window is a quarter of the memory tier, and a log file a share of the disk limit.
SMALL_FILES: Final = {
    "SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(4 * FILE_BYTES),
    "SPRAWL_STORAGE_DISK_MAX_SIZE": str(LOG_FILE_SHARE * FILE_BYTES),
}
VOLUME_BYTES: Final = 2 * LOG_FILE_SHARE * FILE_BYTES
LARGE_BYTES: Final = 100_000
MESSAGES_PER_FILE: Final = FILE_BYTES // LARGE_BYTES
KEPT_TOPIC: Final = "faults-0"
_TOPICS: Final = {"topics": 12, "partitions": 1, "retained_count": 4, "unlimited_topics": 1}


class Churn:
    """Starts the harness's node and both kinds of producers."""

    def __init__(self, harness: Harness, **plan: Any) -> None:
        self._harness: Final = harness
        harness.node.settings.update(SMALL_FILES)
        if harness.node.program == "sprawl":
            harness.node.program = "mixed-writes"
        shared = {**_TOPICS, "producers": 2, "readers": 1, "pace_s": 0.02, **plan}
        self.large: Final = harness.begin(**shared, body_bytes=LARGE_BYTES)
        self.small: Final = harness.clients(**shared | {"readers": 0})
        self.small.start()

    def start_backlog_readers(self) -> Workload:
        """Start readers that keep reading the oldest messages of their topics."""
        readers = self._harness.clients(**_TOPICS, producers=0, readers=4, rereads=True)
        readers.start()
        return readers

    def wait_for_rewrites(self, count: int = 1) -> None:
        """Wait until the node has cleaned ``count`` more windows."""
        name, node = "sprawl_disk_windows_cleaned_total", self._harness.node
        goal = metric(node, name) + count
        self.large.wait_until(lambda: metric(node, name) >= goal, interval_s=0.2)

    def stop(self) -> None:
        """Stop the producers."""
        self.small.stop()
        self.large.stop()

    def verify(self) -> Report:
        """Check the history. Retention hides old losses from the final read, but not their gaps."""
        self.small.stop()
        report = self._harness.check_history(self.large)
        assert report.is_good, report.lines()
        assert not report.figures["gaps damaged"] + report.figures["gaps lost_tail"], report.lines()
        lines = self._harness.node.log.read_text().splitlines()
        assert not [line for line in lines if "corrupt" in line], lines[-50:]
        return report
