"""Run the key checks that publishes wait for, and serve them as a partition's leader.

The engine requests a check if a key is past its deduplication window and its job may still wait, or
if the key belonged to a partition with another leader before partitions were added. Work per key is
needed only for a key that is published again.

After partitions are added, a request with a moved key costs a round trip to its old leader, until
that leader has no keys from before the change.
"""

import asyncio
import logging
from functools import partial
from typing import Final

from sprawl._native import slot_of
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.delivery import describe_state
from sprawl.broker.explain.message_state import NO_RECORD, at_partition_leader, inspect_message
from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.messages.lookup import topic_name
from sprawl.broker.operations.requests.idempotency_keys import (
    CheckCancelled,
    CheckKeys,
    FoundKey,
    FoundKeys,
    InspectJobs,
    JobState,
)
from sprawl.broker.operations.requests.subscriptions import DeliveryState
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.rpc.messages import Inspect
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.errors import SprawlError

_log: Final = logging.getLogger("sprawl.broker")
# A publish then gets 503, well before its client's timeout.
_TIMEOUT_S: Final = 5.0
_JOBS_AT_ONCE: Final = 64
_WAITING_STATES: Final = frozenset({"waiting", "delayed", "blocked"})
_STARTED_STATES: Final = frozenset({"leased", "acknowledged", "dead_lettered"})


class KeyChecks:
    """Connects the engine's key checks to the leaders of their partitions."""

    def __init__(self, offsets: SettledOffsets, disk: DiskWaits, spawn: Spawn) -> None:
        self._engine: Final = offsets.engine
        self._now_ns: Final = offsets.view.now_ns
        self._offsets: Final = offsets
        self._disk_waits: Final = disk
        self._spawn: Final = spawn

    def start(self) -> None:
        """Let the engine keep job ids and request checks."""
        self._disk_waits.use_key_lookups(self._begin_round)
        self._engine.dedup.enable_key_checks()

    async def serve(self, operation: CheckKeys) -> FoundKeys:
        """Find keys in a partition that this node leads. Raises Unavailable or Timeout."""
        engine, partition = self._engine, operation.partition
        query = partition, operation.layout_changed_ns, operation.keys
        while (result := engine.dedup.find_keys(*query, self._now_ns())) is None:
            await self._disk_waits.key_lookup()
        matches, is_drained = result
        if matches:
            # The publisher will get a receipt for these messages.
            await self._disk_waits.synced(engine.mark())
        found = [key for key, _ in matches]
        jobs = [key for key, may_be_job in matches if may_be_job and not key[-1]]
        waiting = await self._waiting_offsets(partition, [key[1] for key in jobs])
        return FoundKeys([_taken(key) if key[1] in waiting else key for key in found], is_drained)

    async def check_cancelled(self, operation: CheckCancelled) -> bool:
        """Check the messages of a transaction in a partition that this node leads."""
        partition, first = operation.partition, operation.first_offset
        if not self._engine.dedup.are_keys_released((*partition, first), operation.count):
            return False
        await self._disk_waits.synced(self._engine.mark())
        offsets = list(range(first, first + operation.count))
        return not await self._waiting_offsets(partition, offsets)

    async def inspect_jobs(self, operation: InspectJobs) -> list[JobState | None]:
        """Return the states of messages in a subscription that this node owns. Raises Unavailable.

        Unlike an explanation, this never searches the dead letters.
        """
        engine, delivery = self._engine, self._offsets.delivery
        live = delivery.table.get(operation.subscription)

        async def inspect(offset: int) -> DeliveryState | None:
            request = Inspect(*operation.partition, offset)
            locally = partial(inspect_message, engine, self._disk_waits, live, request)
            state = await at_partition_leader(engine, live, request, locally)
            if state == NO_RECORD:
                # Acknowledged retention has removed the job from behind one that still waits.
                return None
            if state.name == "missing":
                # The subscription has just changed, or has not added a new topic yet.
                raise not_leader_error()
            return None if state.name == "expired" else describe_state(live, state).state

        states = await asyncio.gather(*map(inspect, operation.offsets))
        is_active = not live.is_paused and delivery.workers.has_consumer(live)
        marked = _WAITING_STATES if is_active else frozenset()
        return ["waiting_in_active" if state in marked else state for state in states]

    async def _waiting_offsets(self, partition: Partition, offsets: list[int]) -> set[int]:
        """Return those of a partition's ``offsets`` whose jobs still wait in a subscription.

        Once a job has started anywhere, only active subscriptions count. Otherwise an abandoned one
        would turn every later job with that id into a duplicate.
        """
        if not offsets or (topic := topic_name(self._engine, partition[0])) is None:
            return set()
        subscribers = await subscribers_of(self._offsets.delivery, topic)
        settled_below = self._offsets.local_offset(partition) or 0
        offsets = [one for one in offsets if one >= settled_below]
        waiting: set[int] = set()
        blocked: set[int] = set()
        started: set[int] = set()
        for subscriber in subscribers:
            for at in range(0, len(offsets), _JOBS_AT_ONCE):
                operation = InspectJobs(
                    subscriber.name, partition, offsets[at : at + _JOBS_AT_ONCE]
                )
                states = await self._offsets.router.run(operation)
                for offset, state in zip(operation.offsets, states, strict=True):
                    if state == "waiting_in_active":
                        waiting.add(offset)
                    elif state in _WAITING_STATES:
                        blocked.add(offset)
                    elif state in _STARTED_STATES:
                        started.add(offset)
        return waiting | (blocked - started)

    def _begin_round(self) -> None:
        for check in self._engine.dedup.begin_key_checks():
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
            self._engine.dedup.finish_key_check(check, found, is_drained, self._now_ns())
            self._disk_waits.key_lookup_finished()


def _taken(key: FoundKey) -> FoundKey:
    return (*key[:-1], True)
