"""Store the step logs of one subscription in its private topic, and cache them.

Each record has some entries of one job, and the offset of that job's previous record. The job index
finds the newest. The first record of a chain has the header ``FIRST_HEADER``, for the cleaner.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final

import msgspec
import orjson
from msgspec import Struct

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.messages.lookup import parse_message_id, read_match
from sprawl.broker.messages.publish import Record
from sprawl.broker.search.cluster_search import complete_search, needs_scan
from sprawl.broker.topics.config import CHARGED_TOPICS
from sprawl.client._generated_keys import new_key_prefix
from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import InternalError, SprawlError, error_for
from sprawl.limits import KIB, MIB, STEPS_CACHE_BYTES
from sprawl.util.step_log import Entry, StepLog

FIRST_HEADER: Final = "first"

_TOPIC_CONFIG: Final[dict[str, object]] = {"discard": "new", "dedup_window_s": 0}
_RECORD_BYTES: Final = MIB
# A chain is rewritten once it has this many records, if reading them costs more than rewriting.
_CHAIN_RECORDS_MIN: Final = 128
_READ_COST_BYTES: Final = 4 * KIB
_READS_PER_SLICE: Final = 64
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


class StoredLog(StepLog):
    """A step log with the position of its records.

    Attributes:
        mark: The commit that makes all of its records durable.
        is_valid: False once a write has failed. Its entries may then differ from the stored ones.
    """

    def __init__(self, job_id: str) -> None:
        super().__init__()
        self.job_id: Final = job_id
        self.first_offset: int | None = None
        self.last_offset: int | None = None
        self.records_count = self.changed_ms = self.mark = 0
        self.users_count = self.cached_bytes = 0
        self.is_valid = True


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
        charged_topics: str,
    ) -> None:
        self.live: Final = explainer.live
        self.explainer: Final = explainer
        self.topic: Final = redrive_topics(self.live.slot, self.live.number).steps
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

    def is_cached(self, job_id: str) -> bool:
        """Return whether a job's log is in memory."""
        return job_id in self._logs

    def forget(self, log: StoredLog) -> None:
        """Make the next request read a log again."""
        if log.is_valid:
            log.is_valid, self._unsettled_mark = False, None
            self._cache.take(log)
            del self._logs[log.job_id]

    def append(self, log: StoredLog, now_ns: int, *, is_rewrite: bool = False) -> None:
        """Append a log's unwritten entries, or all of them. Raises SprawlError."""
        if log.unwritten or not is_rewrite:
            log.changed_ms = now_ns // 1_000_000
        records_count = log.records_count
        is_rewrite |= records_count >= max(_CHAIN_RECORDS_MIN, log.size_bytes // _READ_COST_BYTES)
        entries = list(log.entries.values() if is_rewrite else log.unwritten)
        log.unwritten.clear()
        if is_rewrite:
            log.first_offset, log.last_offset, log.records_count = None, None, 0
        try:
            self._prepare(log)
            parts = _split(entries)
            for part in parts:
                self._append_record(log, part, now_ns, is_last=part is parts[-1])
        except SprawlError:
            self.forget(log)
            raise
        log.mark = self._engine.mark()

    async def commit(self, logs: Iterable[StoredLog]) -> None:
        """Wait until the records of some logs are durable. Raises Timeout or Unavailable."""
        marks = {log: log.mark for log in logs}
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

    async def read_newest(self, job_id: str) -> tuple[int, StepRecord] | None:
        """Return the offset and the value of a job's newest record, if it has one."""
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
        offset = max((one[2] for one in positions if one), default=None)
        record = None if offset is None else await self._read(offset)
        self.require_owner()
        return None if offset is None or record is None else (offset, record)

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
        log = StoredLog(job_id)
        if (newest := await self.read_newest(job_id)) is None:
            return log
        offset, last = newest
        records = [last]
        while (previous := records[-1].previous_offset) is not None:
            if (record := await self._read(previous)) is None:
                # The cleaner removes the start of a finished job's chain first.
                self.require_owner()
                return log
            records.append(record)
            if not len(records) % _READS_PER_SLICE:
                await asyncio.sleep(0)
        for record in reversed(records):
            for entry in record.entries:
                log.apply(entry)
        log.first_offset = offset if last.first_offset is None else last.first_offset
        log.last_offset, log.records_count, log.changed_ms = offset, len(records), last.changed_ms
        log.attempt_id, log.request_number = last.attempt_id, last.request_number
        return log

    async def _read(self, offset: int) -> StepRecord | None:
        topic_id, _ = self._engine.topic_id_and_partitions(self.topic) or (0, 0)
        if (found := await read_match(self._engine, self._disk, (topic_id, 0, offset))) is None:
            return None
        try:
            return decode_record(found.stored["payload"])
        except msgspec.DecodeError as error:
            raise InternalError(f"cannot decode the steps in {found.message_id}") from error

    def _prepare(self, log: StoredLog) -> None:
        self.require_owner()
        if not log.is_valid:
            raise not_leader_error()
        if not self._has_topic:
            tagged = {CHARGED_TOPICS: self._charged_topics}
            config = {**_TOPIC_CONFIG, "tagged": tagged} if self._charged_topics else _TOPIC_CONFIG
            self._engine.topics.put(self.topic, config)
            self._has_topic = True

    def _append_record(
        self, log: StoredLog, entries: list[Entry], now_ns: int, *, is_last: bool
    ) -> None:
        fields = log.first_offset, log.last_offset, log.changed_ms
        value = _encode(StepRecord(*fields, log.attempt_id, log.request_number, entries))
        headers = [_FIRST] if log.first_offset is None else []
        if is_last:
            # A search does not find the earlier parts, so a crash between them loses all or none.
            headers.append((_JOB_ID_HEADER, f"{self.topic}/{log.job_id}".encode()))
        # The key index lists the ids of a job only in batches that have an idempotency key.
        record = Record(self.topic, log.job_id.encode(), value, headers, None, next(self._keys))
        result, _ = self._engine.publish_record(self.topic, record.encode(now_ns), now_ns)
        receipt = orjson.loads(result)
        if "code" in receipt:
            raise error_for(receipt["code"], f"cannot store the job's steps: {receipt['detail']}")
        log.last_offset, log.records_count = receipt["offset"], log.records_count + 1
        if log.first_offset is None:
            log.first_offset = log.last_offset


def _split(entries: list[Entry]) -> list[list[Entry]]:
    """Divide entries into at least one record of about ``_RECORD_BYTES``."""
    parts, size = [list[Entry]()], 0
    for entry in entries:
        if size >= _RECORD_BYTES:
            parts.append([])
            size = 0
        parts[-1].append(entry)
        size += entry.size_bytes + 32
    return parts
