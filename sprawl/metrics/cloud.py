"""Map cloud tier statistics to the counter and gauge names in ``registry``."""

from typing import Protocol


class CloudTierStats(Protocol):
    """The fields of ``CloudStats`` that are exported as metrics."""

    @property
    def is_degraded(self) -> bool:
        """Whether the last cloud tier operation failed."""

    @property
    def segments_count(self) -> int:
        """Number of segments in the manifest."""

    @property
    def stored_bytes(self) -> int:
        """Total size of the segment objects."""

    @property
    def moved_windows(self) -> int:
        """Sealed log windows (ranges of the local log) moved to the cloud tier since startup."""

    @property
    def uploaded_bytes(self) -> int:
        """Bytes uploaded to the object store."""

    @property
    def waiting_windows(self) -> int:
        """Sealed log windows (ranges of the local log) that have not moved to the cloud tier."""

    @property
    def lag_s(self) -> float:
        """Age of the oldest sealed log window awaiting upload."""

    @property
    def reads(self) -> int:
        """Pages of messages read from the cloud tier."""

    @property
    def requests(self) -> int:
        """Read requests sent to the object store."""

    @property
    def fetched_bytes(self) -> int:
        """Bytes downloaded from the object store."""

    @property
    def kept_reads(self) -> int:
        """Cache hits for Parquet row groups and footers."""

    @property
    def failed_reads(self) -> int:
        """Reads that failed."""

    @property
    def corrupt_count(self) -> int:
        """Corrupt ranges detected by reads."""


def cloud_counters(stats: CloudTierStats) -> dict[str, int]:
    """Return the cloud tier's counters by metric name."""
    return {
        "cloud_windows_moved": stats.moved_windows,
        "cloud_uploaded_bytes": stats.uploaded_bytes,
        "cloud_reads": stats.reads,
        "cloud_requests": stats.requests,
        "cloud_fetched_bytes": stats.fetched_bytes,
        "cloud_kept_reads": stats.kept_reads,
        "cloud_failed_reads": stats.failed_reads,
        "cloud_damaged_ranges": stats.corrupt_count,
    }


def cloud_gauges(stats: CloudTierStats) -> dict[str, int]:
    """Return the cloud tier's gauges by metric name."""
    return {
        "cloud_degraded": int(stats.is_degraded),
        "cloud_segments": stats.segments_count,
        "cloud_stored_bytes": stats.stored_bytes,
        "cloud_waiting_windows": stats.waiting_windows,
        "cloud_lag_seconds": int(stats.lag_s),
    }
