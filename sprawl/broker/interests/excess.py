"""Find what a partition's limits would remove if none of its messages were held.

The engine applies the limits only at the log start offset. Behind a held message, they need the end
offset, size and append time of each batch. ``Excess`` reads those once, from memory and the indexes.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from sprawl._native import Engine
from sprawl.broker.interests.model import Range
from sprawl.delivery.state.records import Partition
from sprawl.log.read.lookups import BatchSize, LogLookups

# The batches that one call reads.
_STEP_BATCHES: Final = 4_096
_STEPS_MAX: Final = 16
# The boundaries kept for a partition. Beyond that, every second one is dropped.
_BOUNDARIES_MAX: Final = 1_024
_PARTITIONS_MAX: Final = 1_024
# A crash or a restore skips at least twice this many offsets.
_JUMP_OFFSETS_MIN: Final = 1 << 23


class _Boundary(NamedTuple):
    """The end of a batch, with the total size and the latest append time of the batches so far."""

    offset: int
    total_bytes: int
    newest_ns: int


@dataclass(slots=True)
class BatchBoundaries:
    """Some batch boundaries of a partition, in order. The first and the last one are always kept."""

    boundaries: list[_Boundary] = field(default_factory=lambda: [_Boundary(0, 0, 0)])
    # The offsets that were skipped. In the bucket, a range includes the records that follow the jump.
    _jumps: list[Range] = field(default_factory=list)
    # The number of batches between boundaries, and since the one before the last.
    _stride: int = 1
    _pending_count: int = 0

    @property
    def end(self) -> int:
        """The offset after the last batch."""
        return self.boundaries[-1].offset

    def extend(self, batches: Iterable[BatchSize]) -> None:
        """Add the next batches."""
        boundaries = self.boundaries
        _, total_bytes, newest_ns = boundaries[-1]
        for end, size, append_ns in batches:
            if end - self.end >= _JUMP_OFFSETS_MIN:
                self._jumps.append((self.end, end))
            total_bytes, newest_ns = total_bytes + size, max(newest_ns, append_ns)
            if self._pending_count:
                boundaries.pop()
            boundaries.append(_Boundary(end, total_bytes, newest_ns))
            self._pending_count = (self._pending_count + 1) % self._stride
            if len(boundaries) > _BOUNDARIES_MAX:
                del boundaries[1:-1:2]
                self._stride *= 2

    def jumps(self, start: int, end: int) -> list[Range]:
        """Return the ranges up to ``end`` that may have no records, and forget those below ``start``."""
        self._jumps = [one for one in self._jumps if one[1] > start]
        unread = [(self.end, end)] if end - self.end >= _JUMP_OFFSETS_MIN else []
        return self._jumps + unread

    def take_excess(self, bytes_max: int, cutoff_ns: int) -> int:
        """Return an offset below which each batch exceeds a limit, and forget those batches.

        At least ``bytes_max`` bytes follow it, unless the batches precede ``cutoff_ns``.
        """
        boundaries = self.boundaries
        count = bisect_left(boundaries, cutoff_ns, key=attrgetter("newest_ns"))
        if bytes_max:
            excess_bytes = boundaries[-1].total_bytes - bytes_max
            count = max(
                count, bisect_right(boundaries, excess_bytes, key=attrgetter("total_bytes"))
            )
        if not count:
            return 0
        del boundaries[: count - 1]
        if len(boundaries) == 1:
            self._pending_count = 0
        if len(boundaries) < _BOUNDARIES_MAX // 4:
            self._stride = max(self._stride // 2, 1)
        return boundaries[0].offset


class Excess:
    """Tracks the batch boundaries of the partitions whose limits stop at a hold."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self.lookups: LogLookups | None = None
        self._by_partition: Final[dict[Partition, BatchBoundaries]] = {}

    def use_disk(self, lookups: LogLookups) -> None:
        """Set the source of the batches that were evicted from memory."""
        self.lookups = lookups

    async def find_end(self, partition: Partition, start: int) -> int:
        """Return an offset below which a led partition exceeds its limits. Raises LogDamaged.

        ``start`` is its log start offset. A large partition takes several calls, whose results rise.
        """
        if (limits := self._engine.partitions.limits(partition)) is None:
            return 0
        count_max, bytes_max, cutoff_ns, end = limits
        offset, known = 0, None
        if bytes_max or cutoff_ns or self._partition_end(partition) - start >= _JUMP_OFFSETS_MIN:
            known = self._boundaries(partition, start)
            for _ in range(_STEPS_MAX):
                if not (batches := await self._read(partition, max(known.end, start))):
                    break
                known.extend(batches)
                offset = max(offset, known.take_excess(bytes_max, cutoff_ns))
            offset = max(offset, known.take_excess(bytes_max, cutoff_ns))
        if count_max:
            jumps = known.jumps(start, self._partition_end(partition)) if known else []
            offset = max(
                offset, self._engine.partitions.offset_of_newest(partition, count_max, jumps)
            )
        return min(offset, end)

    def _partition_end(self, partition: Partition) -> int:
        return 0 if (bounds := self._engine.partitions.bounds(partition)) is None else bounds[2]

    def _boundaries(self, partition: Partition, start: int) -> BatchBoundaries:
        known = self._by_partition.pop(partition, None)
        if known is None or known.end < start:
            known = BatchBoundaries([_Boundary(start, 0, 0)])
        self._by_partition[partition] = known
        if len(self._by_partition) > _PARTITIONS_MAX:
            del self._by_partition[next(iter(self._by_partition))]
        return known

    async def _read(self, partition: Partition, offset: int) -> list[BatchSize]:
        batches = self._engine.partitions.batch_sizes(partition, offset, _STEP_BATCHES)
        if batches is None and self.lookups is not None:
            memory_start = self._memory_start(partition, offset)
            sealed = await self.lookups.batch_sizes(*partition, offset, _STEP_BATCHES)
            # Skipped offsets can lie between the last sealed batch and the first one in memory.
            return sealed or ([(memory_start, 0, 0)] if memory_start > offset else [])
        await asyncio.sleep(0)
        return batches or []

    def _memory_start(self, partition: Partition, start: int) -> int:
        """Return the first offset from ``start`` on that was not evicted."""

        def is_in_memory(offset: int) -> bool:
            return self._engine.partitions.batch_sizes(partition, offset, 0) is not None

        offsets = range(start, self._partition_end(partition))
        return start + bisect_left(offsets, True, key=is_in_memory)
