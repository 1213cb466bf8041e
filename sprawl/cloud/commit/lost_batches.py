"""Record the corrupt batches that uploads omit, so that readers get a gap and ``doctor`` reports it."""

import asyncio
import logging
from collections.abc import Container, Iterable, Iterator
from typing import Final

from sprawl._native import topic_id_text
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.checkpoint.lost_batches import LostBatch, load_lost_batches

_log: Final = logging.getLogger("sprawl.log")
_BATCHES_NAMED_MAX: Final = 5

OmittedBatch = tuple[int, int, int, int, int]
"""Topic id, partition, first offset, end offset and append time."""


class LostBatches:
    """Writes the records of lost batches, and reports those of the slots that this node stores."""

    def __init__(self, log: LocalLog) -> None:
        self._local_log: Final = log
        self._locator: Final = PartitionLocator(log.engine, log.catalogue)
        self._lock: Final = asyncio.Lock()
        self._recorded = self._load()

    async def record(self, omitted: Iterable[OmittedBatch], slots: Container[int]) -> None:
        """Commit the losses of a build of ``slots``, before it is uploaded. Raises SprawlError."""
        found = await asyncio.to_thread(lambda: set(self._select_losses(omitted, slots)))
        async with self._lock:
            if found := found - self._recorded:
                _log.error("an upload omits %s", _describe(found))
                await self._commit(found)

    async def refresh(self) -> None:
        """Load what other leaders have recorded."""
        async with self._lock:
            self._recorded = await asyncio.to_thread(self._load)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the problem codes and their details. Does not block."""
        engine = self._local_log.engine
        is_needed = engine.partitions.is_needed
        # No retention ends the report for a compacted topic, so it must not block rolling restarts.
        critical = {
            one for one in self._recorded if not engine.topics.may_have_compacted(one.topic_id)
        }
        advisory = self._recorded - critical
        by_code = {"data_lost": critical, "corrupt_batch_omitted": advisory}
        for code, batches in by_code.items():
            if retained := [it for it in batches if is_needed(it.topic_id, it.partition, it.end)]:
                yield code, f"an upload has omitted {_describe(retained)}"

    def _load(self) -> set[LostBatch]:
        return set(load_lost_batches(self._local_log.store.state))

    def _select_losses(
        self, omitted: Iterable[OmittedBatch], slots: Container[int]
    ) -> Iterator[LostBatch]:
        """Leave out the batches that no reader needs, and those that another build covers."""
        engine, catalogue = self._local_log.engine, self._local_log.catalogue
        for topic_id, partition, first, end, append_ns in omitted:
            slot = self._locator.slot(topic_id, partition)
            if (
                slot is not None
                and slot in slots
                and engine.partitions.is_needed(topic_id, partition, end)
                and engine.settled.ranges((topic_id, partition), first, end) != [(first, end)]
                and catalogue.last_offset(slot, topic_id, partition) < end - 1
            ):
                yield LostBatch(slot, topic_id, partition, first, end, append_ns)

    async def _commit(self, batches: set[LostBatch]) -> None:
        log = self._local_log
        for batch in sorted(batches):
            log.engine.record_subscriptions(batch.slot, [batch.encode()], log.now_ns())
        # Readers find only the records that a seal has checkpointed.
        await log.disk.seal_until_now()
        self._recorded |= batches


def _describe(batches: Iterable[LostBatch]) -> str:
    ordered = sorted(batches)
    named = ", ".join(
        f"topic id {topic_id_text(one.topic_id)} partition {one.partition} "
        + (
            f"offset {one.first}"
            if one.end == one.first + 1
            else f"offsets {one.first} to {one.end - 1}"
        )
        for one in ordered[:_BATCHES_NAMED_MAX]
    )
    more = " and more" * (len(ordered) > _BATCHES_NAMED_MAX)
    return f"{named}{more}, of which no intact copy remains"
