"""Statistics of the disk tier.

Collecting them never blocks. Values that need disk access are at most a second old.
"""

from collections.abc import Sequence

from msgspec import Struct

from sprawl.log.index.corruption import CorruptRange
from sprawl.system.clock import SECOND_NS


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
    rewritten_bytes: int
    shed_bytes: int = 0
    """Bytes pruned because other nodes retain them."""
    lacking_slots: int = 0
    """The number of slots that this node should retain but has not fully refilled."""
    borrowed_bytes: int = 0
    """Bytes fetched from peers since startup, for reads or refills."""

    def counters(self) -> dict[str, int]:
        """Return the counters by their names in ``metrics.registry``."""
        return {
            "disk_commits": self.commits,
            "disk_commit_bytes": self.commit_bytes,
            "disk_full": self.commit_full,
            "disk_windows_dropped": self.dropped_windows,
            "disk_windows_cleaned": self.cleaned_windows,
            "disk_rewritten_bytes": self.rewritten_bytes,
            "disk_scrubbed_bytes": self.scrubbed_bytes,
            "disk_damaged_ranges": self.corrupt_count,
            "disk_indexes_rebuilt": self.rebuilt_count,
            "disk_borrowed_bytes": self.borrowed_bytes,
        }

    def gauges(self) -> dict[str, int]:
        """Return the gauges by their names in ``metrics.registry``."""
        return {
            "disk_windows": self.windows_count,
            "disk_used_bytes": self.used_bytes,
            "disk_shed_bytes": self.shed_bytes,
            "disk_lacking_slots": self.lacking_slots,
            "disk_bytes_max": self.bytes_max,
            "disk_refuses": int(self.state in ("refusing", "full")),
            "disk_oldest_reader_seconds": self.oldest_reader_age_ns // SECOND_NS,
        }
