"""Move records to the tier that is compacted when they reach their topic's maximum lag."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from sprawl._native import Engine, topic_id_text
from sprawl.common.native_types import CompactedPartition
from sprawl.log.compaction.plan import PartitionId
from sprawl.log.index.windows import Windows
from sprawl.system.clock import SECOND_NS

_SEGMENT_MS: Final = "segment.ms"
# A larger `segment.ms` is taken for a choice of file size, which does not justify full passes.
_SEGMENT_MS_MAX: Final = 600_000
# Limits the cost of a short lag: each upload leads to rewrites, whose inputs stay for a day.
_UPLOAD_INTERVAL_NS: Final = 600 * SECOND_NS


class MaxLagEvictor:
    """Finds the partitions with overdue records in memory, where compaction cannot reach them.

    Ages are estimated from the times of the checks, so an eviction can be one check early.
    """

    def __init__(
        self, engine: Engine, now_ns: Callable[[], int], evict_memory: Callable[[], Awaitable[None]]
    ) -> None:
        self._engine: Final = engine
        self._now_ns: Final = now_ns
        self._evict_memory: Final = evict_memory
        # Per partition, a time and an offset below which all records had left memory by then.
        self._evicted: dict[PartitionId, tuple[int, int]] = {}

    def apply_segment_ms(
        self, partitions: Sequence[CompactedPartition]
    ) -> list[CompactedPartition]:
        """Lower each partition's maximum lag to its topic's ``segment.ms``, if that is small."""
        if not partitions:
            return []
        # Searching the encoded records avoids building the description of every compacted topic.
        records = self._engine.topics.states(list({one.id[0] for one in partitions}))
        hinted = [
            int.from_bytes(key[-8:]) for key, value in records if _SEGMENT_MS.encode() in value
        ]
        lags_s = {topic_id: self._segment_s(topic_id) for topic_id in hinted}
        return [
            one._replace(max_lag_s=min(lag_s, one.max_lag_s or lag_s))
            if (lag_s := lags_s.get(one.id[0]))
            else one
            for one in partitions
        ]

    def find_overdue(self, partitions: Sequence[CompactedPartition]) -> set[PartitionId]:
        """Return the partitions whose oldest record in memory may have reached the maximum lag."""
        previous, self._evicted = self._evicted, {}
        overdue, oldest_ns = set(), self._oldest_ns()
        for one in partitions:
            if one.max_lag_s is None:
                continue
            since_ns, offset = previous.get(one.id, (0, 0))
            end = self._committed_end(one.id)
            # A retention hold lowers `one.end`, so that alone does not show what is in memory.
            if oldest_ns is None or end <= max(offset, self._evicted_end(one), one.start_offset):
                since_ns, offset = self._now_ns(), end
            elif self._now_ns() - max(since_ns, oldest_ns) >= one.max_lag_s * SECOND_NS:
                overdue.add(one.id)
            self._evicted[one.id] = since_ns, offset
        compacted = {topic for topic in {one[0] for one in overdue} if self._config(topic)}
        return {one for one in overdue if one[0] in compacted}

    async def evict(self) -> None:
        """Seal and evict the whole memory tier, which all topics share."""
        now_ns, head_lsn = self._now_ns(), self._engine.head_lsn()
        evicted = {one: (now_ns, self._committed_end(one)) for one in self._evicted}
        await self._evict_memory()
        # An uncommitted entry keeps its chunk in memory. The next check then tries again.
        if self._engine.storage.tail_lsn() >= head_lsn:
            self._evicted = evicted

    def _oldest_ns(self) -> int | None:
        """Return the earliest append time that compaction cannot reach, or None if it reaches all."""
        times = self._engine.storage.memory_times()
        return None if times is None else times[0]

    def _evicted_end(self, partition: CompactedPartition) -> int:
        return partition.end

    def _committed_end(self, partition: PartitionId) -> int:
        return self._engine.snapshots.committed_end(*partition)

    def _config(self, topic_id: int) -> dict[str, Any]:
        """Return a topic's configuration, or nothing if it is deleted or no longer compacted."""
        [(_, name, _)] = self._engine.topics.for_segment([topic_id])
        topic = None if name is None else self._engine.topics.get(name)
        if topic is None or topic["topic_id"] != topic_id_text(topic_id):
            return {}
        return (
            topic["config"] if "compact" in cast("str", topic["config"]["cleanup_policy"]) else {}
        )

    def _segment_s(self, topic_id: int) -> int | None:
        """Return a topic's ``segment.ms`` in seconds, rounded up, if it is small."""
        hints = (self._config(topic_id).get("kafka") or {}).get("hints", {})
        try:
            segment_ms = int(hints.get(_SEGMENT_MS, ""))
        except ValueError:
            # The HTTP API accepts any text as a hint.
            return None
        return -(-segment_ms // 1000) if 0 < segment_ms <= _SEGMENT_MS_MAX else None


class MaxLagUploader(MaxLagEvictor):
    """Evicts overdue records from the local log, because a cloud tier compacts only the bucket.

    ``flush`` evicts the memory tier and schedules the whole log for upload.
    """

    def __init__(
        self,
        engine: Engine,
        now_ns: Callable[[], int],
        windows: Windows,
        flush: Callable[[], Awaitable[None]],
    ) -> None:
        super().__init__(engine, now_ns, flush)
        self._windows: Final = windows
        self._next_upload_ns = 0

    async def upload_overdue(self, partitions: Sequence[CompactedPartition]) -> None:
        """Schedule an upload if a partition that this node leads has reached its maximum lag."""
        leads = self._engine.leads_slot
        led = [one for one in partitions if one.max_lag_s is not None and leads(one.slots[0])]
        if self.find_overdue(led) and self._now_ns() >= self._next_upload_ns:
            await self.evict()
            self._next_upload_ns = self._now_ns() + _UPLOAD_INTERVAL_NS

    def _oldest_ns(self) -> int | None:
        oldest = next((one for one in self._windows.all if one.records), None)
        return super()._oldest_ns() if oldest is None else oldest.oldest_ns

    def _evicted_end(self, partition: CompactedPartition) -> int:
        return partition.cloud_end
