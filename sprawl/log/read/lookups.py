"""Look up sealed data by slot sequence, idempotency key or subscription key.

A key that the job index does not cover is searched in each window, newest first. One index for the
whole log would cost a random write per message.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from sprawl._native import KeyQuery, TtlIndex, find_key_entries, key_hash
from sprawl.common.native_types import CloudSpan
from sprawl.limits import RETIRE_LOOKUP_BYTES
from sprawl.log.checkpoint.key_search import find_checkpoint_values
from sprawl.log.checkpoint.kinds import DISK_ONLY_KINDS
from sprawl.log.checkpoint.publisher_ids import IndexCoverage, PublisherIdSearch, index_coverage
from sprawl.log.checkpoint.records import load_subscriptions, slot_state_prefix
from sprawl.log.checkpoint.time_index import PartitionId, find_obsolete_pages
from sprawl.log.index.slot_entries import EntryCorrupted, Envelopes, read_stream
from sprawl.log.index.windows import BatchSummary, KeyMatches
from sprawl.log.open_log import OpenLog
from sprawl.log.read.job_index import JobIndexLoader
from sprawl.log.recovery.lost_entries import unidentified_loss_end_lsn
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.store.payloads import Pruned

# How many transaction markers a search for the next message passes.
_SKIPPED_BATCHES_MAX: Final = 16
_END_OF_TIME_NS: Final = (1 << 63) - 1

BatchSize = tuple[int, int, int]
"""The offset after some records, their size, and their latest append time. A gap has size 0."""

StoredBatches = tuple[list[BatchSummary], TtlIndex]
"""Consecutive batches of a partition on disk, and their TTLs."""


class MessageTimes(NamedTuple):
    """When a message was appended, and when its TTL ends (0 for never)."""

    append_ns: int
    expiry_ns: int


class LogLookups:
    """Asynchronous lookups in sealed windows. A corrupt index is rebuilt on the way."""

    def __init__(
        self,
        log: OpenLog,
        batch_repair: BatchRepair,
        fetch_pruned: Callable[[int, int, int], Awaitable[Envelopes | None]],
    ) -> None:
        self._log = log
        self._store = log.store
        self._job_index_loader: asyncio.Task[None] | None = None
        self._coverage: tuple[object, IndexCoverage] | None = None
        self.publisher_ids: Final = PublisherIdSearch(log.store.state)
        self._checkpointer = log.checkpointer
        self._engine = log.engine
        self._now_ns = log.now_ns
        self._key_sources = log.key_sources
        self._windows = log.windows
        self._locator = log.locator
        self._index_repair = log.index_repair
        self._run_in_pool = log.pool.run
        self._batch_repair = batch_repair
        self._fetch_pruned = fetch_pruned
        # Such losses are only recorded while the log is quarantined, so this cannot change.
        self._loss_end_lsn = unidentified_loss_end_lsn(log.store.state)

    async def read_stream(
        self, slot: int, first: int, end: int, bytes_max: int
    ) -> Envelopes | None:
        """Read about ``bytes_max`` of a slot's entries with sequences in ``[first, end)``.

        Pruned and corrupt entries are fetched from peers. Return None if entry ``first`` no longer
        exists, or if it precedes a loss of unknown contents: partitions skip offsets after such a
        loss, and only a snapshot passes that on to a follower.

        Raises LogDamaged if no peer has a corrupt entry, and Unavailable if one may have it.
        """
        read = partial(
            read_stream,
            self._store,
            self._windows,
            slot,
            first,
            end,
            bytes_max,
            min_lsn=self._loss_end_lsn,
        )
        repaired_lsn = -1
        while True:
            try:
                found = await self._index_repair.run(read)
                break
            except EntryCorrupted as error:
                if error.lsn == repaired_lsn:
                    raise
                repaired_lsn = error.lsn
                await self._batch_repair.repair_entry(error.window, error.lsn)
        return await self._fetch_pruned(slot, first, end) if isinstance(found, Pruned) else found

    async def find_key(self, query: KeyQuery, below_lsn: int) -> KeyMatches | None:
        """Search the next few sealed log windows below ``below_lsn``.

        Return the matching (topic id, partition, offset) tuples and the next ``below_lsn``, or None
        if no window is left. Raise LogDamaged if a corrupt index cannot be rebuilt.
        """
        found = await self._index_repair.run(partial(self._windows.find_key, query, below_lsn))
        # Continue with the windows that have moved to the cloud.
        return found or await self._run_in_pool(partial(self.publisher_ids.find, query, below_lsn))

    def load_job_index(self, generation: int, spawn: Callable[..., asyncio.Task[None]]) -> None:
        """Start to fill the job index that the engine has just started."""
        if self._job_index_loader is not None:
            self._job_index_loader.cancel()
        self._job_index_loader = spawn("log.job-index", JobIndexLoader(self._log, generation).run())

    def has_keys_below(self, lsn: int) -> bool:
        """Return whether a search below a log position can find what the job index lacks."""
        windows = self._windows.all
        oldest_lsn = windows[0].first_lsn if windows else self._log.sealed_lsn()
        is_loading = self._job_index_loader is not None and not self._job_index_loader.done()
        return oldest_lsn < lsn or is_loading or self._log.catalogue is not None

    def note_import(self) -> None:
        """Make lookups find the keys that a snapshot has added to the state."""
        self.publisher_ids.note_import()
        self._engine.jobs.clear_index()
        self._coverage = None

    async def key_index_coverage(self, *, is_cached: bool = False) -> IndexCoverage:
        """Return which uploaded messages ``find_key`` covers.

        A cached result can include indexes that have expired, together with their messages.
        """
        # A window's index is saved before the window is deleted.
        version = self._checkpointer.index_evictions_count, self._windows.all[:1]
        if not is_cached or self._coverage is None or self._coverage[0] != version:
            read = partial(index_coverage, self._store.state, version[0])
            self._coverage = version, await self._run_in_pool(read)
        return self._coverage[1]

    async def find_checkpointed_key(self, key: str) -> list[tuple[int, int, int]]:
        """Search the checkpoints of deleted and cleaned windows for an unexpired idempotency key.

        Return the matching (topic id, partition, offset) tuples, newest first.
        """
        hashed, imported = key_hash(key), self._key_sources.imported_ranges()
        search = partial(find_checkpoint_values, self._store.state, hashed, imported)
        matches: list[tuple[int, int, int]] = []
        for value in await self._run_in_pool(search):
            # A checkpoint is kept for the longest deduplication window of any topic.
            if (kept := self._engine.dedup.without_expired_keys(value, self._now_ns())) is not None:
                matches += reversed(find_key_entries(kept, hashed)[0])
        return matches

    async def message_times(
        self, topic_id: int, partition: int, offset: int
    ) -> MessageTimes | None:
        """Return the times of the first message from ``offset`` on, or None if it is not sealed.

        Reads only indexes and manifests. For an uploaded message, ``append_ns`` is a lower bound.
        """
        find = partial(self._find_message_times, topic_id, partition, offset)
        return await self._index_repair.run(find)

    async def batch_sizes(
        self, topic_id: int, partition: int, offset: int, count_max: int
    ) -> list[BatchSize]:
        """Describe the next sealed batches that end after ``offset``, from indexes and manifests.

        An uploaded range whose batches are not on disk counts as one batch.
        """
        find = partial(self._find_batch_sizes, topic_id, partition, offset, count_max)
        return await self._index_repair.run(find)

    async def stored_batches(
        self, topic_id: int, partition: int, offset: int, count_max: int
    ) -> StoredBatches | None:
        """Return the next batches on disk that end after ``offset``, or None if there are none."""

        def find() -> StoredBatches | None:
            batches = self._windows.batches(topic_id, partition, offset, RETIRE_LOOKUP_BYTES)
            if not (found := list(islice(batches, count_max))):
                return None
            return [one.summary for one in found], self._windows.ttls_of(topic_id, partition, found)

        return await self._index_repair.run(find)

    async def cloud_spans(
        self, topic_id: int, partition: int, offset: int, count_max: int
    ) -> list[CloudSpan]:
        """Return a partition's next spans in the cloud tier, from ``offset`` on."""
        find = partial(self._locator.cloud_spans, topic_id, partition, offset, count_max)
        return await self._run_in_pool(find) if self._locator.has_cloud else []

    async def cloud_error(self, topic_id: int, partition: int, start: int) -> int:
        """Bound the error of an estimate of the records from offset ``start`` to the end of its segment."""
        found = await self._run_in_pool(
            partial(self._locator.cloud_range_at, topic_id, partition, start)
        )
        if found is None:
            return 0
        empty_count = found.last + 1 - found.first - found.records
        return min(empty_count, found.records, start - found.first)

    async def first_since(
        self, topic_id: int, partition: int, offset: int, since_ns: int, *, is_in_cloud: bool
    ) -> int | None:
        """Return where the first batch or cloud range from ``offset`` on that reaches a time begins."""
        if is_in_cloud:
            find = partial(self._locator.find_cloud_range, topic_id, partition, offset, since_ns)
            found = await self._run_in_pool(find)
            return None if found is None else found.first

        def find_on_disk() -> int | None:
            batches = self._windows.batches_since(topic_id, partition, since_ns)
            return next((one.base for one in batches), None)

        return await self._index_repair.run(find_on_disk)

    def _find_batch_sizes(
        self, topic_id: int, partition: int, offset: int, count_max: int
    ) -> list[BatchSize]:
        batches = list(islice(self._windows.batches(topic_id, partition, offset), count_max))
        if self._locator.has_cloud and not (batches and batches[0].base <= offset):
            spans = self._locator.cloud_spans(topic_id, partition, offset, count_max)
            if spans := [one for one in spans if not batches or one.last < batches[0].base]:
                return [(one.last + 1, one.log_bytes, one.newest_ns) for one in spans]
        sizes: list[BatchSize] = []
        for one in batches:
            if one.base > offset:
                # The bucket may have records in this gap, and they may be as recent as the batch.
                sizes.append((one.base, 0, one.append_ns))
            sizes.append((offset := one.end, one.length, one.append_ns))
        return sizes

    def _find_message_times(
        self, topic_id: int, partition: int, offset: int
    ) -> MessageTimes | None:
        # Markers are indexed as if they had expired before they were appended.
        found = self._iter_times(topic_id, partition, offset)
        return next((one for one in found if not 0 < one.expiry_ns <= one.append_ns), None)

    def _iter_times(self, topic_id: int, partition: int, offset: int) -> Iterator[MessageTimes]:
        if self._locator.is_uploaded(topic_id, partition, offset):
            for span in self._locator.cloud_spans(topic_id, partition, offset):
                yield MessageTimes(span.oldest_ns, span.expiry_ns)
        batches = self._windows.batches(topic_id, partition, offset, lookup_bytes=1)
        for batch in islice(batches, _SKIPPED_BATCHES_MAX):
            ttls = self._windows.ttls_of(topic_id, partition, [batch])
            # With the real append time, the engine would add downtime, which only defers deletion.
            record = max(offset, batch.base), 1, batch.length, _END_OF_TIME_NS
            expiry_ns = self._engine.retention.stored_expiry((topic_id, partition), record, ttls)
            yield MessageTimes(batch.append_ns, max(expiry_ns or 0, 0))

    async def slot_record(self, slot: int, key: bytes) -> bytes | None:
        """Return a committed ``$sys.subscriptions`` record. A standalone node finds only sealed ones."""
        for _, value in self._engine.replicas.unsealed_in([slot], [key]):
            return value
        return await self._run_in_pool(
            partial(self._store.state.get, slot_state_prefix(slot) + key)
        )

    async def obsolete_time_index_pages(
        self, slots: range, start_of: Callable[[int, PartitionId], int]
    ) -> dict[int, list[bytes]]:
        """Run ``find_obsolete_pages``. ``start_of`` is called on a pool thread."""
        return await self._run_in_pool(
            partial(find_obsolete_pages, self._store.state, slots, start_of)
        )

    async def checkpointed_subscriptions(
        self, prefixes: Sequence[bytes] = (b"",)
    ) -> dict[bytes, bytes]:
        """Return the checkpointed ``$sys.subscriptions`` records under the key ``prefixes``.

        Records in the unsealed tail of the log are not included. Nor are the receipts of HTTP
        transactions, unless a prefix names them.
        """
        return await self._run_in_pool(
            partial(load_subscriptions, self._store.state, prefixes, skipped_kinds=DISK_ONLY_KINDS)
        )
