"""Keep key compaction behind the transactions that a restore from the bucket would hide.

If a hidden record had already replaced the earlier values of its key, the restored topic would lack
that key.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from sprawl.cloud.commit.recovery_point import RecoveryPoint
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.common.native_types import CompactedPartition
from sprawl.log.checkpoint.transactions import partition_key
from sprawl.log.compaction.plan import PartitionId
from sprawl.log.store.read_pool import RunInPool


@dataclass(slots=True)
class _Ends:
    uploaded: int
    observed_ns: int
    """A time at which ``uploaded`` was the end in the bucket. All its commit markers are earlier."""
    restorable: int = 0


class RestorableEnds:
    """Tracks the offset below which a restore hides nothing, for each partition with transactions.

    ``flush_metadata`` makes the coordinator advance the transaction recovery point, announce it and
    store it in the bucket.
    """

    def __init__(
        self,
        log: LocalLog,
        run: RunInPool,
        *,
        recovery_point: RecoveryPoint,
        flush_metadata: Callable[[], Awaitable[None]],
    ) -> None:
        self._local_log: Final = log
        self._run_in_pool: Final = run
        self._recovery_point: Final = recovery_point
        self._flush_metadata: Final = flush_metadata
        self._ends_by_partition: dict[PartitionId, _Ends] = {}

    async def limit(self, partitions: Sequence[CompactedPartition]) -> list[CompactedPartition]:
        """Lower the ends of all led ``partitions`` to the offsets that a restore keeps."""
        transactional = await self._run_in_pool(partial(self._with_transactions, partitions))
        now_ns, point_ns = self._local_log.now_ns(), self._recovery_point.point_ns
        tracked = {}
        for one in transactional:
            ends = self._ends_by_partition.get(one.id) or _Ends(one.cloud_end, now_ns)
            if ends.observed_ns <= point_ns:
                ends = _Ends(one.cloud_end, now_ns, restorable=ends.uploaded)
            tracked[one.id] = ends
        self._ends_by_partition = tracked
        return [
            one._replace(end=min(one.end, tracked[one.id].restorable)) if one.id in tracked else one
            for one in partitions
        ]

    async def note_ends(self, partitions: Sequence[CompactedPartition]) -> int:
        """Note the ends of led ``partitions``, and return the point from which ``limit`` allows them."""
        if not (
            transactional := await self._run_in_pool(partial(self._with_transactions, partitions))
        ):
            return 0
        now_ns = self._local_log.now_ns()
        for one in transactional:
            known = self._ends_by_partition.get(one.id)
            self._ends_by_partition[one.id] = _Ends(
                one.cloud_end, now_ns, known.restorable if known else 0
            )
        self._recovery_point.request_uploads(now_ns)
        return now_ns

    async def advance_point(self, point_ns: int) -> bool:
        """Advance the recovery point, and return whether it has reached ``point_ns``. Raises SprawlError."""
        if self._recovery_point.point_ns < point_ns:
            await self._flush_metadata()
        return self._recovery_point.point_ns >= point_ns

    async def store_point(self, partitions: Iterable[PartitionId]) -> None:
        """Make sure that the bucket has the point that ``limit`` has used. Raises SprawlError."""
        if not self._ends_by_partition.keys().isdisjoint(partitions):
            await self._flush_metadata()

    def _with_transactions(
        self, partitions: Sequence[CompactedPartition]
    ) -> list[CompactedPartition]:
        with self._local_log.store.state.view() as view:
            return [one for one in partitions if view.get(partition_key(one.slots[0], *one.id))]
