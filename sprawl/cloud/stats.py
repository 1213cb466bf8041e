"""Statistics of the cloud tier. Collecting them never blocks."""

from collections import Counter
from collections.abc import Sequence
from itertools import islice
from typing import Final, Literal

from msgspec import Struct

from sprawl.common.native_types import PartitionTransaction
from sprawl.log.index.corruption import CorruptRange

NON_ATOMIC_FENCING: Final = (
    "bucket fencing is not atomic, because the object store does not support conditional writes "
    "(If-None-Match); never run a copy of this cluster against the same bucket"
)
_TRANSACTIONS_NAMED_MAX: Final = 5


def describe_blocked_uploads(transactions: Sequence[PartitionTransaction]) -> str:
    """Describe the transactions that block uploads without naming a client, or return ""."""
    if not (counts := Counter(one.producer_id for one in transactions)):
        return ""
    named = [
        f"the transaction of producer {producer_id} is open and blocks the upload of {count} "
        + ("partition" if count == 1 else "partitions")
        for producer_id, count in islice(counts.items(), _TRANSACTIONS_NAMED_MAX)
    ]
    more = len(counts) - len(named)
    return "; ".join(named) + (f"; and {more} more" if more else "")


class TransactionWrites(Struct, frozen=True):
    """Counts of transactional appends to the slots that this node leads, since startup."""

    markers: int = 0
    records: int = 0
    """Reservations and commit decisions."""
    offsets: int = 0
    """Records of the offset history."""


class FlushProgress(Struct, frozen=True):
    """The progress of a requested upload. ``detail`` says why it waits."""

    state: Literal["running", "completed"]
    detail: str = ""


class CloudStats(Struct, frozen=True, kw_only=True):
    """Statistics of the cloud tier.

    ``lag_s`` is the age of the oldest sealed window that is not uploaded. ``error`` describes the
    last failure, and is empty while the tier works. ``kept_reads`` were served from the cache, and
    ``requests`` counts the object store requests of the other reads. ``oldest_ns`` and
    ``newest_ns`` are append times, or 0 without segments. ``corrupt`` lists the corruption that
    reads have found since startup. ``throttled_s`` is the time for which publishers were paused,
    and ``publish_rate_limit`` the current limit in bytes per second, or 0 for none.
    """

    endpoint: str
    bucket: str
    prefix: str
    is_degraded: bool
    error: str
    segments_count: int
    stored_bytes: int
    oldest_ns: int
    newest_ns: int
    moved_windows: int
    uploaded_bytes: int
    waiting_windows: int
    lag_s: float
    reads: int
    requests: int
    fetched_bytes: int
    kept_reads: int
    failed_reads: int
    corrupt: Sequence[CorruptRange]
    corrupt_count: int
    throttled_s: float = 0.0
    publish_rate_limit: int = 0
    blocking_transactions: Sequence[PartitionTransaction] = ()
    is_fenced: bool = False
    is_forking: bool = False
    fork_status: str = ""
    is_fencing_atomic: bool | None = None

    @property
    def state(self) -> str:
        """One of ``ok``, ``blocked``, ``degraded``, ``fenced`` and ``forking``."""
        if self.is_forking:
            return "forking"
        if self.is_fenced:
            return "fenced"
        if self.is_degraded:
            return "degraded"
        return "blocked" if self.blocking_transactions else "ok"

    def counters(self) -> dict[str, int]:
        """Return the counters by their names in ``metrics.registry``."""
        return {
            "cloud_windows_moved": self.moved_windows,
            "cloud_uploaded_bytes": self.uploaded_bytes,
            "cloud_reads": self.reads,
            "cloud_requests": self.requests,
            "cloud_fetched_bytes": self.fetched_bytes,
            "cloud_kept_reads": self.kept_reads,
            "cloud_failed_reads": self.failed_reads,
            "cloud_damaged_ranges": self.corrupt_count,
            "cloud_throttled_milliseconds": int(self.throttled_s * 1000),
        }

    def gauges(self) -> dict[str, int]:
        """Return the gauges by their names in ``metrics.registry``."""
        return {
            "cloud_degraded": int(self.is_degraded),
            "cloud_segments": self.segments_count,
            "cloud_stored_bytes": self.stored_bytes,
            "cloud_waiting_windows": self.waiting_windows,
            "cloud_lag_seconds": int(self.lag_s),
            "cloud_publish_rate_limit_bytes": self.publish_rate_limit,
        }
