"""Removal rules of a compaction pass, and the interfaces between the scheduler and the tiers."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from sprawl._native import KeyIndex, Page
from sprawl.common.native_types import CompactedPartition, ReadRequest
from sprawl.errors import Unavailable

PartitionId = tuple[int, int]
"""Topic id and partition number."""

CleanOffset = tuple[int, int, int, int]
"""Topic id, partition, slot, and an offset below which no tombstone has an older record."""

PeerCleanOffsets = Callable[[Sequence[CleanOffset]], Awaitable[Sequence[int]]]
"""Asks the other replicas to reach these clean offsets, and returns the lowest that they have."""

ReadPage = Callable[[ReadRequest], Awaitable[Page | None]]


@dataclass(frozen=True, slots=True)
class Plan:
    """The keys that a scan found, and the partitions that have obsolete records."""

    index: KeyIndex
    partitions: Mapping[PartitionId, CompactedPartition]
    is_full: bool
    """Whether to remove every obsolete record, however little space that frees."""
    list_partitions: Callable[[], Sequence[CompactedPartition]]
    read: ReadPage

    def is_worthwhile(self, obsolete: int, total: int) -> bool:
        """Return whether to rewrite a window or segment with this much obsolete data."""
        return obsolete > 0 and (self.is_full or 2 * obsolete >= total)

    def require_current(self) -> None:
        """Raise Unavailable if a new setting or retention hold protects any scanned record."""
        current = {partition.id: partition for partition in self.list_partitions()}
        for scanned in self.partitions.values():
            now = current.get(scanned.id)
            if (
                now is None
                or now.end < scanned.end
                or now.cutoff_ns < scanned.cutoff_ns
                or now.tombstone_cutoff_ns < scanned.tombstone_cutoff_ns
            ):
                raise Unavailable("a topic's settings or retention holds changed", retry_after_s=1)


class Rewriter(Protocol):
    """Removes obsolete records from one tier."""

    async def prepare(
        self, partitions: Sequence[CompactedPartition], *, is_requested: bool
    ) -> list[CompactedPartition]:
        """Limit ``partitions`` to the offsets that this node can compact now."""

    async def rewrite(self, plan: Plan) -> None:
        """Remove the plan's obsolete records. An interruption leaves some of them in place."""


async def require_page(read: ReadPage, partition: PartitionId, offset: int, end: int) -> Page:
    """Read the first page of the offsets ``[offset, end)``. Raises Unavailable."""
    page = await read(ReadRequest(*partition, offset, since_ns=0, end=end, records=0))
    if page is None or page.end <= offset:
        raise Unavailable(
            f"cannot read offset {offset} of topic id {partition[0]:x}", retry_after_s=1
        )
    return page
