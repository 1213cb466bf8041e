"""What the disk and the cloud tier say of themselves.

In: nothing. Out: ``DiskFigures``, ``CloudFigures``. Invariant: reading them waits for nothing; figures that need a
look at the disk are a second old at most.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import Struct


@dataclass(frozen=True, slots=True)
class DamagedRange:
    """Offsets ``[first, end)`` of a partition that cannot be read any more."""

    topic_id: int
    partition: int
    first: int
    end: int
    why: str


class DiskFigures(Struct, frozen=True, kw_only=True):
    """Sizes in bytes; ``bytes_max`` is the bound of the tier, or what its map can hold.

    ``state`` is ``ok``, ``damaged`` (something was found that cannot be read), ``warning`` (80 % of
    the bound), ``refusing`` (95 %), or ``full`` (no room on the disk); the last that holds. ``cleaned_bytes`` of the log between ``first_lsn`` and memory are there no more.
    Between ``oldest_ns`` and ``newest_ns`` the windows were written of which memory does not have all; 0 without one. ``commit_counts`` are by powers of two of nanoseconds.
    """

    path: str
    state: str
    used_bytes: int
    bytes_max: int
    cleaned_bytes: int
    windows_count: int
    first_lsn: int
    oldest_ns: int
    newest_ns: int
    oldest_reader_age_ns: int
    commits: int
    commit_bytes: int
    commit_full: int
    commit_counts: Sequence[int]
    commit_sum_ns: int
    scrubbed_bytes: int
    damaged: Sequence[DamagedRange]
    damaged_count: int
    rebuilt_count: int
    dropped_windows: int
    cleaned_windows: int
    shed_bytes: int = 0
    """Of its positions those whose batches other nodes have."""
    lacking_slots: int = 0
    """Slots of its share of which it lacks something."""
    borrowed_bytes: int = 0
    """What it has got from others since the start, for readers or to keep it."""


class CloudFigures(Struct, frozen=True, kw_only=True):
    """Sizes in bytes; ``lag_s`` is the age of the oldest sealed window that is not in the cloud.

    ``error`` is why the last step failed, empty while the tier works. ``kept_reads`` needed no
    request, ``requests`` are those of the others. ``oldest_ns`` and ``newest_ns`` are append times, 0 without a segment. ``damaged`` is what reads have met since the start.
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
    damaged: Sequence[DamagedRange]
    damaged_count: int
    is_fenced: bool = False
    is_forking: bool = False
    fork_status: str = ""

    @property
    def state(self) -> str:
        """One of ``ok``, ``degraded``, ``fenced`` and ``forking``."""
        if self.is_forking:
            return "forking"
        if self.is_fenced:
            return "fenced"
        return "degraded" if self.is_degraded else "ok"
