"""Map disk tier statistics to the counter and gauge names in ``registry``."""

from collections.abc import Sequence
from typing import Final, Protocol

_SECOND_NS: Final = 1_000_000_000


class DiskTierStats(Protocol):
    """The fields of ``DiskStats`` that are exported as metrics."""

    @property
    def state(self) -> str:
        """``ok``, ``warning``, ``refusing`` or ``full``."""

    @property
    def used_bytes(self) -> int:
        """Bytes of LMDB pages in use."""

    @property
    def bytes_max(self) -> int:
        """Size limit of the disk tier."""

    @property
    def windows_count(self) -> int:
        """Number of sealed log windows (indexed ranges of the local log)."""

    @property
    def oldest_reader_age_ns(self) -> int:
        """How long the oldest read has been running."""

    @property
    def commits(self) -> int:
        """Commits since startup."""

    @property
    def commit_bytes(self) -> int:
        """Log bytes committed since startup."""

    @property
    def commit_full(self) -> int:
        """Commits that failed because the disk was full."""

    @property
    def scrubbed_bytes(self) -> int:
        """Bytes verified in the background."""

    @property
    def corrupt(self) -> Sequence[object]:
        """The recorded corrupt ranges."""

    @property
    def corrupt_count(self) -> int:
        """Number of corrupt ranges detected."""

    @property
    def rebuilt_count(self) -> int:
        """Index blocks rebuilt from the log."""

    @property
    def dropped_windows(self) -> int:
        """Sealed log windows deleted from the local disk."""

    @property
    def cleaned_windows(self) -> int:
        """Sealed log windows compacted down to their live data."""

    @property
    def shed_bytes(self) -> int:
        """Log bytes pruned locally and retained by other nodes."""

    @property
    def lacking_slots(self) -> int:
        """Slots assigned to this node whose local history is incomplete."""

    @property
    def borrowed_bytes(self) -> int:
        """Bytes of pruned data fetched from peers."""


def disk_counters(stats: DiskTierStats) -> dict[str, int]:
    """Return the disk tier's counters by metric name."""
    return {
        "disk_commits": stats.commits,
        "disk_commit_bytes": stats.commit_bytes,
        "disk_full": stats.commit_full,
        "disk_windows_dropped": stats.dropped_windows,
        "disk_windows_cleaned": stats.cleaned_windows,
        "disk_scrubbed_bytes": stats.scrubbed_bytes,
        "disk_damaged_ranges": stats.corrupt_count,
        "disk_indexes_rebuilt": stats.rebuilt_count,
        "disk_borrowed_bytes": stats.borrowed_bytes,
    }


def disk_gauges(stats: DiskTierStats) -> dict[str, int]:
    """Return the disk tier's gauges by metric name."""
    return {
        "disk_windows": stats.windows_count,
        "disk_used_bytes": stats.used_bytes,
        "disk_shed_bytes": stats.shed_bytes,
        "disk_lacking_slots": stats.lacking_slots,
        "disk_bytes_max": stats.bytes_max,
        "disk_refuses": int(stats.state in ("refusing", "full")),
        "disk_oldest_reader_seconds": stats.oldest_reader_age_ns // _SECOND_NS,
    }
