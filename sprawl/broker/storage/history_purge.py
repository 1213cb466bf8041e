"""Remove the history records of purged jobs.

The leader of each history partition searches it. The records before the first one that stays are
purged, and the later ones become settled ranges.

A topic's record has the offset below which each partition was purged, and every node knows it. A
history record belongs to a purged job if its ``history-origin`` header names a message below that
offset, or a topic that no longer exists. Nothing else is stored, so a search can always be
repeated.

An unknown topic id can also belong to a new topic or, in a former mirror, to the source cluster. It
therefore counts as gone only if the purge names it or, outside a mirror, if the record is a minute
old and this node has the metadata of the topic's slot.

A purge searches only the histories whose stored sources match its topic, or that have none. Version
0.7.0 stored sources only with authentication, so a full compaction searches all histories.
"""

import asyncio
import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from sprawl._native import Engine, cursor_decode, pattern_covers, topic_id_parse, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.read import read_local
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.messages import ReadPartition
from sprawl.broker.operations.requests.topics import PurgeHistory, PurgeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.lookup import find_topic
from sprawl.broker.topics.names import subscribed_names
from sprawl.delivery.push.endpoint import Spawn
from sprawl.errors import Conflict, NotFound, SprawlError, Unavailable
from sprawl.limits import UNKNOWN_TOPIC_GRACE_S

_log: Final = logging.getLogger("sprawl.delivery")
_WAIT_S: Final = 10
_POLL_S: Final = 0.01
_SEARCHES_MAX: Final = 2
_RANGES_PER_WRITE: Final = 4_096
_MS_NS: Final = 1_000_000

type _Range = tuple[int, int]


def list_histories(engine: Engine, source: str | None = None) -> list[str]:
    """Return the history topics that may have records of the jobs in ``source``, or in any topic."""

    def may_have_records(topic: str) -> bool:
        if not (patterns := engine.dead_letters.stored_sources(topic)):
            return engine.is_history_topic(topic)
        return source is None or any(
            pattern_covers(pattern, name)
            for pattern in patterns
            for name in subscribed_names(source)
        )

    if source is not None and engine.is_history_topic(source):
        # A history record has no history of its own.
        return []
    return [one for one in engine.history_topics() if one != source and may_have_records(one)]


@dataclass(frozen=True, slots=True)
class _QueuedSearch:
    gone_topic_ids: set[int]
    task: asyncio.Task[None]
    errors: list[SprawlError]


class HistoryPurge:
    """Requests the searches that follow a purge, and runs those of the partitions led here."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        disk: DiskWaits,
        router: OperationRouter,
        spawn: Spawn,
    ) -> None:
        self._engine: Final = engine
        self._view: Final = view
        self._disk_waits: Final = disk
        self._router: Final = router
        self._spawn: Final = spawn
        self._semaphore: Final = asyncio.Semaphore(_SEARCHES_MAX)
        # Requests share a search that has not started. A running one may have missed their purge.
        self._queued: Final[dict[tuple[str, int], _QueuedSearch]] = {}
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    def stop(self) -> None:
        """Cancel the searches. The next purge or full compaction repeats them."""
        for task in self._tasks:
            task.cancel()

    async def purge(self, topic: str, warnings: list[str], deleted_id: str | None = None) -> bool:
        """Remove the history of a topic's purged jobs. Return False if that has not finished.

        ``deleted_id`` is the topic's id if it was deleted. A failure is added to ``warnings``,
        because the purge itself has taken effect.
        """
        gone_id = None if deleted_id is None else topic_id_parse(deleted_id)

        async def purge_partition(history: str, partition: int) -> bool:
            try:
                return await self._router.run(PurgeHistory(history, partition, gone_id))
            except NotFound:
                return True
            except SprawlError as error:
                _log.warning("cannot remove purged jobs from %s: %s", history, error.detail)
                warning = (
                    "a job history still has records of the purged jobs: "
                    "run sprawlctl tier compact to remove them"
                )
                if warning not in warnings:
                    warnings.append(warning)
                return False

        requests = [
            purge_partition(history, partition)
            for history in list_histories(self._engine, topic)
            for partition in range(len(find_topic(self._engine, history)["partitions"]))
        ]
        return all(await asyncio.gather(*requests))

    async def serve(self, request: PurgeHistory) -> bool:
        """Search a led partition. Return False if that continues in the background."""
        key = request.topic, request.partition
        if (search := self._queued.get(key)) is None:
            task = self._spawn("broker.history-purge", self._run_queued(key))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            search = self._queued[key] = _QueuedSearch(set(), task, [])
        if request.gone_topic_id is not None:
            search.gone_topic_ids.add(request.gone_topic_id)
        await asyncio.wait([search.task], timeout=_WAIT_S)
        if search.errors:
            raise search.errors[0]
        return search.task.done() and not search.task.cancelled()

    async def _run_queued(self, key: tuple[str, int]) -> None:
        async with self._semaphore:
            search = self._queued.pop(key)
            try:
                await self.remove_records(*key, search.gone_topic_ids)
            except SprawlError as error:
                search.errors.append(error)

    async def remove_records(self, topic: str, partition: int, gone_ids: Collection[int]) -> bool:
        """Remove the records of purged jobs from a led partition. Raises SprawlError.

        Returns False if a record was kept because its topic is unknown here, but may be new.
        """
        engine, now_ns = self._engine, self._view.now_ns
        topic_id, count = engine.topic_id_and_partitions(topic) or (0, 0)
        if partition >= count:
            raise NotFound(f"topic {topic} has no partition {partition}", code="topic_not_found")
        stored = find_topic(engine, topic)["partitions"][partition]
        start, end = stored["low_offset"], stored["high_offset"]
        gone_before_ms = now_ns() // _MS_NS - UNKNOWN_TOPIC_GRACE_S * 1000
        offset, prefix_end, has_kept, is_decided = start, start, False, True
        ranges: list[_Range] = []
        while offset < end:
            request = ReadPartition(topic, partition, f"offset:{offset}", {})
            page = await read_local(engine, self._disk_waits, request, now_ns)
            read_id, _, _, next_offset = cursor_decode(page.cursor)[0]
            if read_id != topic_id:
                raise NotFound(f"topic {topic} was deleted and recreated", code="topic_not_found")
            if next_offset <= offset:
                break
            found, first_kept, has_undecided = engine.find_purged_history(
                (topic_id, partition),
                page.batches,
                (offset, next_offset),
                list(gone_ids),
                gone_before_ms,
            )
            if not has_kept:
                prefix = [one for one in found if first_kept is None or one[0] < first_kept]
                prefix_end = prefix[-1][1] if prefix else prefix_end
                found, has_kept = found[len(prefix) :], first_kept is not None
            ranges += found
            offset, is_decided = next_offset, is_decided and not has_undecided
            if len(ranges) >= _RANGES_PER_WRITE:
                await self._remove_ranges(topic, (topic_id, partition), ranges)
                ranges = []
            await asyncio.sleep(0)
        # The reads have skipped the records that earlier searches removed.
        removed = engine.settled.ranges((topic_id, partition), prefix_end, max(prefix_end, end))
        if removed and removed[0][0] == prefix_end:
            prefix_end = removed[0][1]
        if prefix_end > start:
            below = [0] * partition + [prefix_end]
            await self._router.run(PurgeTopic(topic, topic_id_text(topic_id), below))
        await self._remove_ranges(topic, (topic_id, partition), ranges)
        return is_decided

    async def _remove_ranges(
        self, topic: str, partition_id: tuple[int, int], ranges: Sequence[_Range]
    ) -> None:
        """Add offsets to a partition's settled ranges, and wait until that is committed."""
        engine, loop = self._engine, asyncio.get_running_loop()
        deadline_s = loop.time() + _WAIT_S
        while ranges:
            found = find_topic(engine, topic)
            # Retention may have removed some of them meanwhile.
            start = found["partitions"][partition_id[1]]["low_offset"]
            ranges = [(max(first, start), end) for first, end in ranges if end > start]
            if not engine.settled.has_unrecorded_offsets(partition_id, ranges):
                return
            if found["config"].get("cleanup_policy") == "compact":
                raise Conflict(
                    f"cannot remove single records from the compacted history {topic}; purge it"
                )
            if loop.time() >= deadline_s:
                detail = f"the removal of records from topic {topic} has not been committed"
                raise Unavailable(detail, retry_after_s=1)
            engine.settled.remove(partition_id, ranges)
            await self._disk_waits.synced(engine.mark())
            await asyncio.sleep(_POLL_S)
