"""Statistics of the disk tier.

Collecting them never blocks. Values that need disk access are at most a second old.
"""

from collections.abc import Sequence

from msgspec import Struct

from sprawl.log.index.corruption import CorruptRange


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
