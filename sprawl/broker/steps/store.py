"""Read, commit and rewrite the step logs of one subscription, which are in its private topic."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Final
from weakref import WeakValueDictionary

import msgspec
from msgspec import Struct

from sprawl._hot.step_table import (
    Chain,
    LogCache,
    StepTable,
    StoredLog,
    clear_marks,
    is_long,
    pending_marks,
    split_entries,
)
from sprawl._native import Engine, topic_id_parse, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.messages.lookup import existing_topic_name, parse_message_id, read_at
from sprawl.broker.pacing import paced
from sprawl.broker.peers import Peers
from sprawl.broker.search.cluster_search import complete_search, needs_scan
from sprawl.broker.topics.config import CHARGED_TOPICS
from sprawl.broker.topics.stats import partition_keys
from sprawl.client._generated_keys import new_key_prefix
from sprawl.common.engine_types import PartitionInfo
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Expired, SprawlError
from sprawl.util.step_entries import Entry

_TOPIC_CONFIG: Final[dict[str, object]] = {"discard": "new", "dedup_window_s": 0}


class StepRecord(Struct, array_like=True, gc=False):
    """The value of a record. The offsets are None in the first one of a chain."""

    first_offset: int | None
    previous_offset: int | None
    changed_ms: int
    attempt_id: str
    request_number: int
    entries: list[Entry]


decode_record: Final = msgspec.msgpack.Decoder(StepRecord).decode


class StepStore:
    """Reads and writes the step logs of ``explainer.live``, as long as this node owns it."""

    def __init__(
        self,
        explainer: DeliveryExplainer,
        cache: LogCache,
        *,
        is_owner: Callable[[LiveSubscription], bool],
        charged_topics: Callable[[LiveSubscription], str],
    ) -> None:
        self.live: Final = explainer.live
        self.explainer: Final = explainer
        self.topic: Final = redrive_topics(self.live.slot, self.live.number).steps
        self._engine: Final[Engine] = explainer.engine
        self.table: Final = StepTable(
            self._engine, cache, self.topic, new_key_prefix(), self._create_topic
        )
        self._disk: Final[DiskWaits] = explainer.disk
        self._is_owner: Final = is_owner
        self._charged_topics: Final = charged_topics
        self._load_locks: Final = WeakValueDictionary[str, asyncio.Lock]()
        self._rewrite_locks: Final = WeakValueDictionary[StoredLog, asyncio.Lock]()

    @property
    def partition(self) -> PartitionInfo | None:
        """The topic's only partition, if the topic exists."""
        topic = self._engine.topics.get(self.topic)
        return topic["partitions"][0] if topic else None

    def close(self) -> None:
        """Drop all cached logs."""
        for log in list(self.table.logs.values()):
            self.table.forget(log)

    @contextmanager
    def holding(self) -> Iterator[list[StoredLog]]:
        """Yield a list for ``hold``, whose logs stay in memory until the exit."""
        held: list[StoredLog] = []
        try:
            yield held
        finally:
            self.table.release(held)

    async def hold(self, job_id: str, held: list[StoredLog]) -> StoredLog:
        """Return a job's log, and add it to ``held``."""
        table = self.table
        while (log := table.hold(job_id, held)) is None:
            # Two loads of one job never overlap, so neither misses a write.
            async with self._load_locks.setdefault(job_id, asyncio.Lock()):
                if job_id not in table.logs:
                    table.loading.add(job_id)
                    try:
                        table.logs[job_id] = await self._load(job_id)
                    finally:
                        table.loading.remove(job_id)
        return log

    async def read_ends(self, peers: Peers | None) -> None:
        """Learn which jobs are too new for an earlier owner to have had them. Raises Unavailable."""
        if not (wanted := self.table.searched_topics):
            return
        # A deposed leader, or one that has not committed yet, would report too low an end.
        if peers is not None and not await peers.confirm_leadership(time.monotonic()):
            raise not_leader_error()
        for topic_id in list(wanted):
            if not self._engine.has_all_metadata:
                raise not_leader_error()
            wanted.remove(topic_id)
            name = existing_topic_name(self._engine, topic_id_parse(topic_id) or 0)
            if name is None or (topic := self._engine.topics.get(name)) is None:
                continue
            ends = [one["high_offset"] for one in topic["partitions"]]
            if (partitions := self.explainer.partitions) is not None:
                keys = partition_keys(topic_id, len(ends))
                found = await partitions.offsets(keys)
                ends = [found[key].end for key in keys]
            for number, end in enumerate(ends):
                self.table.set_end(f"{topic_id}-{number}", end)

    def evict_purged(self, job_id: str) -> None:
        """Drop a job's log from memory if the cleaner has purged it, and no request uses it."""
        log = self.table.logs.get(job_id)
        if log is not None and self.table.is_condemned(log) and not log.users_count:
            self.table.forget(log)

    async def save(self, logs: Sequence[StoredLog]) -> None:
        """Like ``commit``, but first rewrite the chains that are too long or about to be purged."""
        table = self.table
        # The cleaner can advance during a rewrite, but a long chain gets only one try.
        wanted = table.select_rewrites(logs)
        while wanted:
            for log in wanted:
                lock = self._rewrite_locks.setdefault(log, asyncio.Lock())
                if is_long(log) and not lock.locked():
                    with suppress(SprawlError):
                        async with lock:
                            await self._rewrite(log)
                if table.is_condemned(log):
                    async with lock:
                        if table.is_condemned(log):
                            await self._rewrite(log)
            wanted = list(filter(table.is_condemned, logs))
        await self.commit(logs)

    async def commit(self, logs: Iterable[StoredLog]) -> None:
        """Wait until the entries of some logs are durable. Raises Timeout or Unavailable."""
        marks = pending_marks(logs)
        try:
            if any(marks.values()):
                await self._wait_for_commit()
        except SprawlError:
            for log in marks:
                self.table.forget(log)
            raise
        self.require_owner()
        clear_marks(marks)

    def require_owner(self) -> None:
        """Raise Unavailable if the subscription has moved, or was edited or deleted."""
        if not self._is_owner(self.live):
            raise not_leader_error()

    async def _wait_for_commit(self) -> None:
        # A cancelled request leaves its mark behind. Only the next write would end a wait for that one.
        await self._disk.synced(self._engine.mark())

    async def _find_newest(self, job_id: str) -> int | None:
        """Return the offset of a job's newest record, if it has one."""
        if self.table.unsettled_mark is None:
            self.table.unsettled_mark = self._engine.mark()
        if mark := self.table.unsettled_mark:
            await self._wait_for_commit()
            if self.table.unsettled_mark == mark:
                self.table.unsettled_mark = 0
        if self._engine.topic_id_and_partitions(self.topic) is None:
            self.require_owner()
            self.table.was_empty = True
            return None
        search, lookup_id = self.explainer.search, f"{self.topic}/{job_id}"
        found = await search.find_local(lookup_id, self.topic)
        if not found.records and needs_scan(found, 0):
            since_ns = (await self.explainer.inspect_message(job_id)).append_ns
            found = await complete_search(
                lambda: search.find_local(lookup_id, self.topic, since_ns)
            )
        positions = [
            parse_message_id(one.record_id) for one in found.records if one.topic == self.topic
        ]
        self.require_owner()
        return max((one[2] for one in positions if one), default=None)

    async def _load(self, job_id: str) -> StoredLog:
        log, records = StoredLog(job_id), list[StepRecord]()
        offset = first_offset = last_offset = await self._find_newest(job_id)
        async for _ in paced(count()):
            if offset is None:
                break
            try:
                records.append(await self._read(offset))
            except (Expired, msgspec.DecodeError) as error:
                # The cleaner removes the start of a finished job's chain first.
                log.loss = "" if self._is_purged(offset) else str(error)
                return log
            first_offset, offset = offset, records[-1].previous_offset
        async for entry in paced(one for record in reversed(records) for one in record.entries):
            log.apply(entry)
        if records:
            last, chain = records[0], log.chain
            chain.first_offset, chain.last_offset = first_offset, last_offset
            chain.records_count = len(records)
            log.changed_ms, log.attempt_id = last.changed_ms, last.attempt_id
            log.request_number = last.request_number
        return log

    async def _read(self, offset: int) -> StepRecord:
        """Raises Expired if the record was removed, and Unavailable if it cannot be read now."""
        position = topic_id_text(self._topic_id), 0, offset
        found = await read_at(self._engine, self._disk, "-".join(map(str, position)), position)
        if found is None:
            raise not_leader_error()
        return decode_record(found.stored["payload"])

    @property
    def _topic_id(self) -> int:
        return (self._engine.topic_id_and_partitions(self.topic) or (0, 0))[0]

    def _is_purged(self, offset: int) -> bool:
        self.require_owner()
        return offset < (self._engine.purged_below((self._topic_id, 0)) or 0)

    async def _rewrite(self, log: StoredLog) -> None:
        """Write a log as a new chain. Until its last record, requests extend the previous one.

        It waits for each part's commit, because a large log could exceed the limit on unsynced bytes.
        """
        chain, sequence, now_ns = Chain(), 0, self.live.now_ns
        while True:
            for part in split_entries(log.after(sequence)):
                sequence = part[-1].sequence if part else sequence
                is_last = sequence == log.last_sequence
                self.require_owner()
                self.table.append_record(log, chain, part, now_ns(), is_last)
                if is_last:
                    log.chain, log.mark = chain, self._engine.mark()
                    return
                await self._wait_for_commit()
                # Without a disk, that wait returns at once.
                await asyncio.sleep(0)

    def _create_topic(self) -> None:
        charged = self._charged_topics(self.live)
        tagged = {"tagged": {CHARGED_TOPICS: charged}} if charged else {}
        self._engine.topics.put(self.topic, _TOPIC_CONFIG | tagged)
