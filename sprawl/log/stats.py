"""Statistics of the disk and cloud tiers.

Collecting them never blocks. Values that need disk access are at most a second old.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import Struct


@dataclass(frozen=True, slots=True)
class CorruptRange:
    """Offsets ``[first, end)`` of a partition that are unreadable, and the reason."""

    topic_id: int
    partition: int
    first: int
    end: int
    why: str


class DiskStats(Struct, frozen=True, kw_only=True):
    """Statistics of the disk tier.

    ``bytes_max`` is the size limit, or the available space if none is set. ``state`` is the last
    that applies of ``ok``, ``damaged`` (corruption was found), ``warning`` (80% of the limit),
    ``refusing`` (95%) and ``full`` (the disk has no space).

    ``cleaned_bytes`` were removed between ``first_lsn`` and the start of the memory tier.
    ``oldest_ns`` and ``newest_ns`` span the windows that are at least partly evicted, and are 0 if
    there are none. ``commit_counts`` is a latency histogram in log2 nanoseconds.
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
    corrupt: Sequence[CorruptRange]
    corrupt_count: int
    rebuilt_count: int
    dropped_windows: int
    cleaned_windows: int
    shed_bytes: int = 0
    """Bytes pruned because other nodes retain them."""
    lacking_slots: int = 0
    """The number of slots that this node should retain but has not fully refilled."""
    borrowed_bytes: int = 0
    """Bytes fetched from peers since startup, for reads or refills."""


NON_ATOMIC_FENCING: Final = (
    "bucket fencing is not atomic, because the object store does not support conditional writes "
    "(If-None-Match); never run a copy of this cluster against the same bucket"
)


class CloudStats(Struct, frozen=True, kw_only=True):
    """Statistics of the cloud tier.

    ``lag_s`` is the age of the oldest sealed window that is not uploaded. ``error`` describes the
    last failure, and is empty while the tier works. ``kept_reads`` were served from the cache, and
    ``requests`` counts the object store requests of the other reads. ``oldest_ns`` and
    ``newest_ns`` are append times, or 0 without segments. ``damaged`` lists the corruption that
    reads have found since startup.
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
    is_fenced: bool = False
    is_forking: bool = False
    fork_status: str = ""
    is_fencing_atomic: bool | None = None

    @property
    def state(self) -> str:
        """One of ``ok``, ``degraded``, ``fenced`` and ``forking``."""
        if self.is_forking:
            return "forking"
        if self.is_fenced:
            return "fenced"
        return "degraded" if self.is_degraded else "ok"
