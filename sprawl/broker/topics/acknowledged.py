"""Remove the messages that all subscriptions have settled, from topics that ask for it.

Each partition's leader does this, because it has every subscription's progress in that partition.
An offset is applied only once that progress is durable, so a failover cannot return to a removed
message. A subscription whose progress is not loaded here keeps the whole partition.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from sprawl import jobs
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.broker.topics.subscribers import subscriber_ids
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions

_INTERVAL_S: Final = 1.0
# Longer than the registry takes to apply a committed subscription.
_CONFIRM_DELAY_S: Final = 0.25


class _SettledPrefix(NamedTuple):
    """The offset below which all of a partition's subscriptions have settled every message."""

    partition: Partition
    end: int
    subscriptions: list[LiveSubscription]


class AcknowledgedRetention:
    """Raises the log start offsets of the led partitions that have acknowledged retention."""

    def __init__(self, engine: Engine, delivery: Subscriptions, disk: DiskWaits) -> None:
        self._engine: Final = engine
        self._delivery: Final = delivery
        self._disk_waits: Final = disk

    async def run(self) -> None:
        """Remove settled messages about once a second, until cancelled."""
        await jobs.every("broker.acknowledged-retention", _INTERVAL_S, self._remove_settled)

    async def _remove_settled(self) -> None:
        durable_ends, writes = {}, set()
        topics = self._engine.acknowledged_partitions()
        async for prefix in self._settled_prefixes(topics):
            durable_ends[prefix.partition] = prefix.end
            for live in prefix.subscriptions:
                live.native.mark_dirty(prefix.partition)
                writes.add(self._delivery.writer.write_soon(live))
        if not durable_ends:
            return
        for written in writes:
            await asyncio.shield(written)
        await self._disk_waits.synced(self._engine.mark())
        await asyncio.sleep(_CONFIRM_DELAY_S)
        # A seek or a new subscription may need the messages again.
        async for prefix in self._settled_prefixes(topics):
            if (end := durable_ends.get(prefix.partition)) is not None:
                self._engine.remove_acknowledged(prefix.partition, min(end, prefix.end))

    async def _settled_prefixes(
        self, topics: list[tuple[int, str, list[tuple[int, int]]]]
    ) -> AsyncIterator[_SettledPrefix]:
        """Yield the partitions of ``topics`` that have messages to remove."""
        async for topic_id, name, starts in paced(topics):
            numbers = subscriber_ids(self._delivery, name)
            async for partition, start in paced(starts if numbers else ()):
                if prefix := self._settled_prefix((topic_id, partition), start, numbers):
                    yield prefix

    def _settled_prefix(
        self, partition: Partition, start: int, numbers: set[int]
    ) -> _SettledPrefix | None:
        """Return None if one of the subscriptions ``numbers`` may need the message at ``start``."""
        table, ends = self._delivery.table, {}
        for number in numbers:
            live = table.find(number)
            if live is None or (end := live.native.kept_from(partition)) is None:
                table.request_shard(number)
            elif end <= start:
                return None
            else:
                ends[live] = end
        if len(ends) < len(numbers):
            return None
        return _SettledPrefix(partition, min(ends.values()), list(ends))
