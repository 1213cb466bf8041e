"""Decide which uploaded transactions a restore from the bucket hides. No I/O.

Every transactional batch from before the *transaction recovery point* is in the bucket. A marker
follows all batches of its transaction, so one marker up to that point proves it complete.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from sprawl.clock import SECOND_NS
from sprawl.cloud.read.hidden_rows import contains_offset, hidden_states
from sprawl.cloud.store.transaction_index import BuildTransactions, PartitionCommit

# Above the highest -transactionMaxTimeout. Older builds have only complete transactions.
_TRANSACTION_DURATION_NS_MAX: Final = 25 * 3600 * SECOND_NS


@dataclass(slots=True)
class PartialTransactions:
    """The rows of the transactions that may have other rows outside the bucket."""

    ranges: dict[tuple[int, int], list[tuple[int, int]]] = field(default_factory=dict)
    """Ascending offset ranges, by topic id and partition."""
    slots: dict[tuple[int, int], int] = field(default_factory=dict)
    is_exhaustive: bool = False
    """Whether all other transactions are known to be complete."""

    @property
    def records_count(self) -> int:
        """The number of rows."""
        return sum(end - start for ranges in self.ranges.values() for start, end in ranges)

    def contains(self, partition: tuple[int, int], offset: int) -> bool:
        """Return whether a row is among them."""
        return contains_offset(self.ranges.get(partition, ()), offset)

    def states(self) -> Iterator[dict[bytes, bytes]]:
        """Yield the state records that hide the rows."""
        for partition, ranges in self.ranges.items():
            yield hidden_states(self.slots[partition], *partition, ranges)


def find_partial_transactions(
    newest_ns_by_build: Mapping[str, int],
    read_index: Callable[[str], BuildTransactions | None],
    metadata_point_ns: int,
) -> PartialTransactions:
    """Check the recent builds. ``metadata_point_ns`` is 0 if the metadata has no recovery point."""
    result, point_ns = PartialTransactions(is_exhaustive=True), metadata_point_ns
    late: list[PartitionCommit] = []
    builds = []
    for build in sorted(newest_ns_by_build, key=newest_ns_by_build.__getitem__, reverse=True):
        is_old = newest_ns_by_build[build] < point_ns - _TRANSACTION_DURATION_NS_MAX
        if is_old or not (point_ns or result.is_exhaustive):
            break
        index = read_index(build)
        if index is None or (index.commits and not (point_ns or index.recovery_point_ns)):
            result.is_exhaustive = False
            continue
        point_ns = max(point_ns, index.recovery_point_ns)
        late += (one for one in index.commits if one.marker_ns > point_ns)
        if index.commits:
            builds.append(build)
    # A second pass keeps only the late commits in memory.
    indexes = filter(None, map(read_index, builds if late else ()))
    for commit in _without_earlier_marker(late, indexes, point_ns):
        partition = commit.topic_id, commit.partition
        result.slots[partition] = commit.slot
        result.ranges.setdefault(partition, []).extend(commit.ranges)
    result.ranges = {key: _merge_ranges(ranges) for key, ranges in result.ranges.items()}
    return result


def _without_earlier_marker(
    late: Sequence[PartitionCommit], indexes: Iterator[BuildTransactions], point_ns: int
) -> list[PartitionCommit]:
    """Select the commits whose transaction has no marker up to ``point_ns`` in any partition."""
    last_marker_ns = {(one.producer_id, one.producer_epoch): 0 for one in late}
    for index in indexes:
        for one in index.commits:
            producer = one.producer_id, one.producer_epoch
            if last_marker_ns.get(producer, point_ns) < one.marker_ns <= point_ns:
                last_marker_ns[producer] = one.marker_ns
    # A producer has one transaction at a time.
    return [
        one for one in late if last_marker_ns[one.producer_id, one.producer_epoch] <= one.started_ns
    ]


def _merge_ranges(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged
