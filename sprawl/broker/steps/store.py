"""Store the step logs of one subscription in its private topic, and cache them.

Each record has some entries of one job, and the offset of that job's previous record. The job index
finds the newest. The first record of a chain has the header ``FIRST_HEADER``, for the cleaner.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Final

import msgspec
import orjson
from msgspec import Struct

from sprawl._native import Engine, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.messages.lookup import parse_message_id, read_at
from sprawl.broker.messages.publish import Record
from sprawl.broker.pacing import paced
from sprawl.broker.search.cluster_search import complete_search, needs_scan
from sprawl.broker.topics.config import CHARGED_TOPICS
from sprawl.client._generated_keys import new_key_prefix
from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Expired, SprawlError, error_for
from sprawl.limits import KIB, MIB, STEPS_CACHE_BYTES
from sprawl.util.step_log import Entry, StepLog

FIRST_HEADER: Final = "first"

_TOPIC_CONFIG: Final[dict[str, object]] = {"discard": "new", "dedup_window_s": 0}
_RECORD_BYTES: Final = MIB
# A chain is rewritten once it has this many records, if reading them costs more than rewriting.
_CHAIN_RECORDS_MIN: Final = 128
_READ_COST_BYTES: Final = 4 * KIB
_MS_NS: Final = 1_000_000
_JOB_ID_HEADER: Final = JOB_ID_HEADER.encode()
_FIRST: Final = FIRST_HEADER.encode(), b"1"


class StepRecord(Struct, array_like=True, gc=False):
    """The value of a record. The offsets are None in the first one of a chain."""

    first_offset: int | None
    previous_offset: int | None
    changed_ms: int
    attempt_id: str
    request_number: int
    entries: list[Entry]


_encode: Final = msgspec.msgpack.Encoder().encode
decode_record: Final = msgspec.msgpack.Decoder(StepRecord).decode


class Chain(Struct, gc=False):
    """The position of the records that together have a step log."""

    first_offset: int | None = None
    last_offset: int | None = None
    records_count: int = 0


class StoredLog(StepLog):
    """A step log with the position of its records.

    Attributes:
        mark: The commit that makes all of its records durable.
        is_valid: False once a write has failed. Its entries may then differ from the stored ones.
        loss: Why its stored entries cannot be read, if so. It is then empty, and takes no writes.
    """

    def __init__(self, job_id: str) -> None:
        super().__init__()
        self.job_id: Final = job_id
        self.chain = Chain()
        self.rewrite_lock: Final = asyncio.Lock()
        self.changed_ms = self.mark = self.users_count = self.cached_bytes = 0
        self.cancellations_count = 0
        self.is_valid = True
        self.loss = ""

    def require_intact(self) -> None:
        """Raise Expired if entries are lost, so that no confirmed step runs again unnoticed."""
        if self.loss:
            detail = f"the steps of job {self.job_id} are lost: {self.loss}; publish the job again"
            raise Expired(detail, code="message_expired")


class LogCache:
    """The step logs that no request uses, for all subscriptions of a node."""

    def __init__(self) -> None:
        self._owners: Final = OrderedDict[StoredLog, dict[str, StoredLog]]()
        self._size_bytes = 0

    def add(self, log: StoredLog, logs: dict[str, StoredLog]) -> None:
        """Keep a log until it is the least recently used. It is then removed from ``logs``."""
        self._owners[log], log.cached_bytes = logs, log.memory_bytes
        self._size_bytes += log.cached_bytes
        # A job that alone exceeds the limit must not be read again for each step.
        while self._size_bytes - log.cached_bytes > STEPS_CACHE_BYTES:
            oldest, owner = self._owners.popitem(last=False)
            self._size_bytes -= oldest.cached_bytes
            del owner[oldest.job_id]

    def take(self, log: StoredLog) -> None:
        """Stop counting a log, if it is here."""
        if self._owners.pop(log, None) is not None:
            self._size_bytes -= log.cached_bytes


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
        self.purge_offset = 0
        """The cleaner may purge the records below it at any time, unless ``save`` has moved them."""
        self._engine: Final[Engine] = explainer.engine
        self._disk: Final[DiskWaits] = explainer.disk
        self._cache: Final = cache
        self._is_owner: Final = is_owner
        self._charged_topics: Final = charged_topics
        self._logs: Final[dict[str, StoredLog]] = {}
        self._loads: Final[dict[str, asyncio.Lock]] = {}
        self._keys: Final = map(f"{new_key_prefix()}{{}}".format, count())
        # A search must wait for the records whose commit no cached log waits for.
        self._unsettled_mark: int | None = None
        self._has_topic = False

    def close(self) -> None:
        """Drop all cached logs."""
        for log in list(self._logs.values()):
            self.forget(log)

    @contextmanager
    def holding(self) -> Iterator[Callable[[str], Awaitable[StoredLog]]]:
        """Yield a function that returns a job's log, and keep those logs in memory until the exit."""
        held: list[StoredLog] = []

        async def hold(job_id: str) -> StoredLog:
            log = self._logs.get(job_id) or await self._load_once(job_id)
            self._cache.take(log)
            log.users_count += 1
            held.append(log)
            return log

        try:
            yield hold
        finally:
            for log in held:
                log.users_count -= 1
                if log.mark and not log.users_count:
                    self._unsettled_mark = None
                if log.is_valid and not log.users_count:
                    self._cache.add(log, self._logs)

    def evict_purged(self, job_id: str) -> None:
        """Drop a job's log from memory if the cleaner has purged it, and no request uses it."""
        log = self._logs.get(job_id)
        if log is not None and self._is_condemned(log) and not log.users_count:
            self.forget(log)

    def forget(self, log: StoredLog) -> None:
        """Make the next request read a log again."""
        if log.is_valid:
            log.is_valid, self._unsettled_mark = False, None
            self._cache.take(log)
            del self._logs[log.job_id]

    def append(self, log: StoredLog, now_ns: int) -> None:
        """Append a log's unwritten entries. Call ``save`` next. Raises SprawlError."""
        log.changed_ms, parts = now_ns // _MS_NS, list(_split(log.unwritten))
        log.unwritten.clear()
        try:
            for part in parts:
                self._append_record(log, log.chain, part, now_ns, is_last=part is parts[-1])
        except SprawlError:
            self.forget(log)
            raise
        log.mark = self._engine.mark()

    async def save(self, logs: Sequence[StoredLog]) -> None:
        """Like ``commit``, but first rewrite the chains that are too long or about to be purged."""
        for log in logs:
            if self._is_long(log) and not log.rewrite_lock.locked():
                # The next request tries again.
                with suppress(SprawlError):
                    async with log.rewrite_lock:
                        await self._rewrite(log)
            while self._is_condemned(log):
                async with log.rewrite_lock:
                    if self._is_condemned(log):
                        await self._rewrite(log)
        await self.commit(logs)

    async def commit(self, logs: Iterable[StoredLog]) -> None:
        """Wait until the entries of some logs are durable. Raises Timeout or Unavailable."""
        marks = {log: log.mark for log in logs}
        if not all(log.is_valid for log in marks):
            raise not_leader_error()
        try:
            await self._disk.synced(max(marks.values(), default=0))
        except SprawlError:
            for log in marks:
                self.forget(log)
            raise
        self.require_owner()
        for log, mark in marks.items():
            if log.mark == mark:
                log.mark = 0

    def require_owner(self) -> None:
        """Raise Unavailable if the subscription has moved, or was edited or deleted."""
        if not self._is_owner(self.live):
            raise not_leader_error()

    async def _find_newest(self, job_id: str) -> int | None:
        """Return the offset of a job's newest record, if it has one."""
        if self._unsettled_mark is None:
            self._unsettled_mark = self._engine.mark()
        if mark := self._unsettled_mark:
            await self._disk.synced(mark)
            if self._unsettled_mark == mark:
                self._unsettled_mark = 0
        if self._engine.topic_id_and_partitions(self.topic) is None:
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

    async def _load_once(self, job_id: str) -> StoredLog:
        """Read a log into memory. Two loads of one job never overlap, so neither misses a write."""
        while job_id not in self._logs:
            if (loading := self._loads.get(job_id)) is not None:
                async with loading:
                    continue
            self._loads[job_id] = loading = asyncio.Lock()
            try:
                async with loading:
                    self._logs[job_id] = await self._load(job_id)
            finally:
                del self._loads[job_id]
        return self._logs[job_id]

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
            last, log.chain = records[0], Chain(first_offset, last_offset, len(records))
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

    def _is_long(self, log: StoredLog) -> bool:
        records_count = log.chain.records_count
        return (
            records_count >= _CHAIN_RECORDS_MIN
            and records_count >= log.size_bytes // _READ_COST_BYTES
        )

    def _is_condemned(self, log: StoredLog) -> bool:
        first_offset = log.chain.first_offset
        return first_offset is not None and first_offset < self.purge_offset

    async def _rewrite(self, log: StoredLog) -> None:
        """Write a log as a new chain. Until its last record, requests extend the previous one.

        It waits for each part's commit, because a large log could exceed the limit on unsynced bytes.
        """
        chain, sequence, now_ns = Chain(), 0, self.live.now_ns
        while True:
            for part in _split(log.after(sequence)):
                sequence = part[-1].sequence if part else sequence
                is_last = sequence == log.last_sequence
                self._append_record(log, chain, part, now_ns(), is_last=is_last)
                if is_last:
                    log.chain, log.mark = chain, self._engine.mark()
                    return
                await self._disk.synced(self._engine.mark())
                # Without a disk, that wait returns at once.
                await asyncio.sleep(0)

    def _append_record(
        self, log: StoredLog, chain: Chain, entries: list[Entry], now_ns: int, *, is_last: bool
    ) -> None:
        self.require_owner()
        if not log.is_valid:
            raise not_leader_error()
        if not self._has_topic:
            charged = self._charged_topics(self.live)
            tagged = {"tagged": {CHARGED_TOPICS: charged}} if charged else {}
            self._engine.topics.put(self.topic, _TOPIC_CONFIG | tagged)
            self._has_topic = True
        fields = chain.first_offset, chain.last_offset, log.changed_ms
        value = _encode(StepRecord(*fields, log.attempt_id, log.request_number, entries))
        headers = [_FIRST] if chain.first_offset is None else []
        if is_last:
            # A search does not find the earlier parts, so a crash between them loses all or none.
            headers.append((_JOB_ID_HEADER, f"{self.topic}/{log.job_id}".encode()))
        # The key index lists the ids of a job only in batches that have an idempotency key.
        record = Record(self.topic, log.job_id.encode(), value, headers, None, next(self._keys))
        result, _ = self._engine.publish_record(self.topic, record.encode(now_ns), now_ns)
        receipt = orjson.loads(result)
        if "code" in receipt:
            raise error_for(receipt["code"], f"cannot store the job's steps: {receipt['detail']}")
        chain.last_offset, chain.records_count = receipt["offset"], chain.records_count + 1
        if chain.first_offset is None:
            chain.first_offset = chain.last_offset


def _split(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Divide entries into at least one record of about ``_RECORD_BYTES``."""
    part, size = list[Entry](), 0
    for entry in entries:
        if size >= _RECORD_BYTES:
            yield part
            part, size = [], 0
        part.append(entry)
        size += entry.size_bytes + 32
    yield part
