"""Decide which uploaded transactions a restore from the bucket hides. No I/O.

Every transactional batch from before the *transaction recovery point* is in the bucket. A marker
follows all batches of its transaction, so one marker up to that point proves it complete.

A later transaction is hidden even if it is complete, because it may depend on one that is not. A
producer's epoch tells which commits belong to one transaction. In transaction version 1, append
times do. In a cluster those times come from different nodes, so the result depends on their clocks.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal, NamedTuple

from sprawl.cloud.store.hidden_rows import contains_offset, hidden_states
from sprawl.cloud.store.transaction_index import (
    INDEX_LIFETIME_NS,
    BuildTransactions,
    PartitionCommit,
)
from sprawl.common.model import merge_ranges

PartialTransactionPolicy = Literal["stop", "hide", "keep"]
"""A restore's treatment of the transactions that it cannot prove complete."""


class OffsetCommit(NamedTuple):
    """A transaction's commit of one group offset. See ``ReplacedOffset`` for the fields."""

    producer_id: int
    producer_epoch: int
    started_ns: int
    marker_ns: int
    previous: Mapping[bytes, bytes]


_Commit = PartitionCommit | OffsetCommit


@dataclass(slots=True)
class PartialTransactions:
    """The rows of the transactions that may have other rows outside the bucket."""

    ranges: dict[tuple[int, int], list[tuple[int, int]]] = field(default_factory=dict)
    """Ascending offset ranges, by topic id and partition."""
    slots: dict[tuple[int, int], int] = field(default_factory=dict)
    proves_atomicity: bool = False
    """Whether all other transactions are known to be complete."""
    recovery_point_ns: int | None = None
    """None if the bucket has no recovery point. No row is hidden then."""
    last_marker_ns: dict[tuple[int, int], int] = field(default_factory=dict)
    """The last marker up to the point, for each producer id and epoch that also has a later one."""

    def has_earlier_marker(self, late: _Commit) -> bool:
        """Return whether the transaction of a commit after the point has a marker up to it."""
        # A producer has one transaction at a time.
        return self.last_marker_ns[late.producer_id, late.producer_epoch] > late.started_ns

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
    read_indexes: Callable[[Sequence[str]], Iterable[BuildTransactions | None]],
    point_ns: int,
    offset_commits: Sequence[OffsetCommit] = (),
) -> PartialTransactions:
    """Check the recent builds. ``point_ns`` is 0 if the metadata has no recovery point."""
    since_ns = point_ns - INDEX_LIFETIME_NS
    recent = [build for build, newest_ns in newest_ns_by_build.items() if newest_ns >= since_ns]
    recent.sort(key=newest_ns_by_build.__getitem__, reverse=True)
    if not point_ns:
        # No transaction can be proved complete, so the restore is atomic only if there is none.
        has_commits = (index is None or index.commits for index in read_indexes(recent))
        return PartialTransactions(proves_atomicity=not offset_commits and not any(has_commits))

    result = PartialTransactions(proves_atomicity=True, recovery_point_ns=point_ns)
    late: list[PartitionCommit] = []
    builds = []
    for build, index in zip(recent, read_indexes(recent), strict=True):
        if index is None:
            result.proves_atomicity = False  # The transactions of this build are unknown.
        elif index.commits:
            late += (one for one in index.commits if one.marker_ns > point_ns)
            builds.append(build)
    all_late: list[_Commit] = [*late, *(one for one in offset_commits if one.marker_ns > point_ns)]
    # A second pass keeps only the late commits in memory.
    indexes = filter(None, read_indexes(builds if all_late else ()))
    commits = chain[_Commit](offset_commits, (one for index in indexes for one in index.commits))
    result.last_marker_ns = _find_last_markers(all_late, commits, point_ns)
    for commit in late:
        if not result.has_earlier_marker(commit):
            partition = commit.topic_id, commit.partition
            result.slots[partition] = commit.slot
            result.ranges.setdefault(partition, []).extend(commit.ranges)
    result.ranges = {key: merge_ranges(ranges) for key, ranges in result.ranges.items()}
    return result


def _find_last_markers(
    late: Iterable[_Commit], commits: Iterable[_Commit], point_ns: int
) -> dict[tuple[int, int], int]:
    last_marker_ns = {(one.producer_id, one.producer_epoch): 0 for one in late}
    for one in commits:
        producer = one.producer_id, one.producer_epoch
        if last_marker_ns.get(producer, point_ns) < one.marker_ns <= point_ns:
            last_marker_ns[producer] = one.marker_ns
    return last_marker_ns
