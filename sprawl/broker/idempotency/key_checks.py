"""Run the key checks that publishes wait for, and serve them as a partition's leader.

The engine requests a check if a key is past its deduplication window and its job may be unsettled, or
if the key belonged to a partition with another leader before partitions were added. Work per key is
needed only for a key that is published again.
"""

import asyncio
import logging
from typing import Final

from sprawl._native import slot_of
from sprawl.broker.cancellation import Cancellation
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.messages.lookup import format_message_id, topic_name
from sprawl.broker.operations.requests.idempotency_keys import CheckKeys, FoundKey, FoundKeys
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.state.records import Partition
from sprawl.errors import SprawlError

_log: Final = logging.getLogger("sprawl.broker")
# A publish then gets 503, well before its client's timeout.
_TIMEOUT_S: Final = 5.0
_JOBS_AT_ONCE: Final = 64


class KeyChecks:
    """Connects the engine's key checks to the leaders of their partitions."""

    def __init__(
        self, offsets: SettledOffsets, cancellation: Cancellation, disk: DiskWaits, spawn: Spawn
    ) -> None:
        self._engine: Final = offsets.engine
        self._now_ns: Final = offsets.view.now_ns
        self._offsets: Final = offsets
        self._cancellation: Final = cancellation
        self._disk_waits: Final = disk
        self._spawn: Final = spawn

    def start(self) -> None:
        """Let the engine keep job ids and request checks."""
        self._disk_waits.use_key_lookups(self._begin_round)
        self._engine.enable_key_checks()

    async def serve(self, operation: CheckKeys) -> FoundKeys:
        """Find keys in a partition that this node leads. Raises Unavailable or Timeout."""
        engine, partition = self._engine, operation.partition
        query = partition, operation.layout_changed_ns, operation.keys
        while (result := engine.find_keys(*query, self._now_ns())) is None:
            await self._disk_waits.key_lookup()
        matches, is_drained = result
        if matches:
            # The publisher will get a receipt for these messages.
            await self._disk_waits.synced(engine.mark())
        found = [key for key, _ in matches]
        jobs = [key for key, may_be_job in matches if may_be_job and not key[-1]]
        unsettled = await self._unsettled_offsets(partition, [key[1] for key in jobs])
        return FoundKeys([_taken(key) if key[1] in unsettled else key for key in found], is_drained)

    async def _unsettled_offsets(self, partition: Partition, offsets: list[int]) -> set[int]:
        """Return those of a partition's ``offsets`` that some subscription has yet to settle."""
        if not offsets or (topic := topic_name(self._engine, partition[0])) is None:
            return set()
        names = [one.name for one in await subscribers_of(self._offsets.delivery, topic)]
        settled_below = self._offsets.local_offset(partition) or 0
        offsets = [offset for offset in offsets if names and offset >= settled_below]
        unsettled: set[int] = set()
        for at in range(0, len(offsets), _JOBS_AT_ONCE):
            some = offsets[at : at + _JOBS_AT_ONCE]
            ids = (format_message_id((*partition, offset)) for offset in some)
            results = await asyncio.gather(
                *(self._cancellation.is_unsettled(one, names) for one in ids)
            )
            unsettled.update(offset for offset, waits in zip(some, results, strict=True) if waits)
        return unsettled

    def _begin_round(self) -> None:
        for check in self._engine.begin_key_checks():
            self._spawn("broker.key-check", self._run(check))

    async def _run(self, check: tuple[int, Partition, int, bytes]) -> None:
        _, partition, changed_ns, keys = check
        found, is_drained = None, False
        try:
            if (topic := topic_name(self._engine, partition[0])) is not None:
                operation = CheckKeys(slot_of(topic, partition[1]), partition, changed_ns, keys)
                async with asyncio.timeout(_TIMEOUT_S):
                    result = await self._offsets.router.run(operation)
                found, is_drained = result.found, result.is_drained
        except (SprawlError, TimeoutError) as error:
            _log.debug("cannot check idempotency keys in partition %s: %r", partition, error)
        finally:
            self._engine.finish_key_check(check, found, is_drained, self._now_ns())
            self._disk_waits.key_lookup_finished()


def _taken(key: FoundKey) -> FoundKey:
    return (*key[:-1], True)
