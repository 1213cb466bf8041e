"""Read the slots that this node leads, as its part of a backup.

Internal topics are exported as state records, and client batches as log entries. The methods block,
so call them on pool threads.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, takewhile
from operator import attrgetter
from typing import Final

from sprawl._native import Engine, StartOffsets, slot_of
from sprawl.backup.feature_level import level_states
from sprawl.backup.protocol import OVERTAKEN
from sprawl.backup.range_comparison import RangeComparison
from sprawl.cloud.commit.slot_scans import iter_topics, slot_of_subscription_key
from sprawl.common.model import slot_bits, slots_of
from sprawl.errors import Unavailable
from sprawl.limits import EXPORT_PAGE_WINDOWS_MAX, SLOTS_COUNT, SNAPSHOT_PAGE_BYTES, STATES_PUT_MAX
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.catalogue.manifest_records import (
    MANIFEST_PART_KEY,
    slot_records,
    states_of_records,
)
from sprawl.log.catalogue.schema import PartRow
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.job_ids import backup_job_ids_state
from sprawl.log.checkpoint.publisher_ids import (
    IMPORTED_WINDOW,
    PUBLISHER_ID_STATE,
    index_time_ns,
    newest_saved_ns,
    publisher_id_states,
)
from sprawl.log.checkpoint.records import (
    DEDUP_STATE,
    dedup_states,
    last_deleted_sequences,
    load_subscriptions,
    start_offset_states,
    subscription_states,
    subscriptions_end,
    topic_states,
)
from sprawl.log.checkpoint.slot_ends import resume_state
from sprawl.log.checkpoint.transactions import records_of_slots
from sprawl.log.compaction.horizons import horizon_changes, load_horizons
from sprawl.log.export.batches import Batches, BatchReader
from sprawl.log.export.ranges import RangeReader
from sprawl.log.index.floors import load_floors
from sprawl.log.index.windows import Window, reporting_index_corruption
from sprawl.log.tier import DiskTier

_LSN_BYTES: Final = 8

_State = tuple[bytes, bytes]


class SlotExport:
    """Captures consumer progress when it is created, and the messages later, in ``freeze``.

    At its size limit, a log deletes its oldest windows even during a backup. The export then skips
    them, and offers the start offsets and deduplication state again after the last batch. If they
    were uploaded after ``freeze``, it also raises the watermarks and offers the new manifests. Only a
    node without peers can do that, because an upload must be in all of its slots or in none.

    Segments have no markers, so they cannot replace windows that the transaction checkpoint lacks,
    or those of a transaction that was open at ``freeze``.
    """

    # Set by ``freeze``.
    _range_reader: RangeReader
    _batch_reader: BatchReader

    def __init__(
        self,
        disk: DiskTier,
        engine: Engine,
        slots: Sequence[int],
        levels: Callable[[], tuple[int, int]],
    ) -> None:
        self.comparison = RangeComparison(disk, ())
        self._starts = StartOffsets.from_dict({})
        self._disk: Final = disk
        self._store: Final = disk.store
        self._windows: Final = disk.windows
        self._has_cloud: Final = disk.catalogue is not None
        self._engine: Final = engine
        self._levels: Final = levels
        self._snapshots: Final = engine.snapshots
        self._locator: Final = PartitionLocator(engine, None)
        self._slots: Final = frozenset(slots)
        self._slot_bits: Final = slot_bits(slots_of(slots))
        self._dedup_since_ns: Final = engine.dedup.remembered_since(disk.now_ns())
        self._job_ids_state: Final = backup_job_ids_state(engine, disk.now_ns())
        self._floors: Final = self._load_floors()
        self._progress: Final = self._load_progress()
        # A restore advances this checkpoint by the windows that are sealed from now on.
        self._checkpointed_lsn: Final = subscriptions_end(disk.store.state)
        self._transactions: Final = self._load_transactions()
        # Segments cannot replace the windows from this position on.
        self._transactions_lsn: int | None = None
        self._frozen_windows: Sequence[Window] = ()
        self._watermarks: dict[int, int] = {}
        self._raised_watermarks: Final[dict[int, int]] = {}
        self._unsent_watermarks: dict[int, int] = {}
        # The last sequence of each slot that was uploaded or deleted before ``freeze``.
        self._omitted_sequences: dict[int, int] = {}
        self._topic_ids: Final[set[int]] = set()
        self._states: Iterator[_State] = iter(())
        self._next_lsn = self._end_lsn = 0
        self._has_unsent_states = False

    @property
    def unread_lsn(self) -> int | None:
        """The first log position that has yet to be read, or None if there is none."""
        # Both positions are 0 until ``freeze``.
        return None if 0 < self._end_lsn <= self._next_lsn else self._next_lsn

    def freeze(self) -> dict[int, int]:
        """Limit the export to the sealed log. Return the upload watermarks. Raises Unavailable."""
        self._frozen_windows = self._windows.all
        # Records below these offsets are omitted, so the exported offsets must not be lower.
        self._starts = StartOffsets(self._engine)
        self._create_readers(self._starts)
        self.comparison = RangeComparison(self._disk, self._frozen_windows)
        if any(w.cleaned_bytes for w in self._frozen_windows if w.end_lsn > self._checkpointed_lsn):
            # Compaction may have removed markers that the transaction checkpoint lacks.
            raise _log_changed_error()
        self._next_lsn = self._end_lsn = self._store.start_lsn()
        if self._frozen_windows:
            self._next_lsn, self._end_lsn = (
                self._frozen_windows[0].first_lsn,
                self._frozen_windows[-1].end_lsn,
            )
        self._transactions_lsn = self._find_transactions_lsn()
        self._require_transaction_markers()
        watermarks = Catalogue(self._store).watermarks()
        self._watermarks = {slot: last for slot, last in watermarks if slot in self._slots}
        self._omitted_sequences = dict(self._watermarks)
        for slot, last, _ in last_deleted_sequences(self._store.state):
            self._omitted_sequences[slot] = max(last, self._watermarks.get(slot, -1))
        self._states = self._all_states()
        return self._watermarks

    def compare(self) -> list[bool] | None:
        """Advance the comparison. Once it ends, omit the matching ranges from the export."""
        if matches := self.comparison.advance():
            ends = {one.partition_id: one.end for one in compress(self.comparison.ranges, matches)}
            self._create_readers(self._starts.raised_to(ends))
        return matches

    def next_states(self) -> list[_State]:
        """Return the next page of state records, or [] at the end."""
        page, size = [], 0
        for name, value in self._states:
            page.append((name, value))
            size += len(name) + len(value)
            if size >= SNAPSHOT_PAGE_BYTES or len(page) >= STATES_PUT_MAX:
                break
        if not page:
            self._has_unsent_states = False
        return page

    def next_batches(self, *, has_peers: bool) -> Batches | None:
        """Read the next page of batches, which may be empty. Return None at the end.

        Raises Unavailable if the remaining windows have changed, and IndexCorrupted.
        """
        current = self._windows.overlapping(self._next_lsn, self._end_lsn)
        frozen, end_lsn = self._frozen_windows, attrgetter("end_lsn")
        at = len(frozen) - len(current)
        # Later windows are compared before their own pages.
        current = current[:EXPORT_PAGE_WINDOWS_MAX]
        if _window_versions(frozen[at : at + len(current)]) != _window_versions(current):
            raise _log_changed_error()
        if at > bisect_right(frozen, self._next_lsn, key=end_lsn):
            self._next_lsn = current[0].first_lsn if current else self._end_lsn
            self._require_transaction_markers()
            if self._has_cloud and self._has_deleted_exported_entries():
                if has_peers or len(self._slots) < SLOTS_COUNT:
                    raise Unavailable(
                        f"{OVERTAKEN} messages to the bucket before they were copied",
                        retry_after_s=1,
                    )
                self._raise_watermarks()
            self._states, self._has_unsent_states = self._states_after_deletion(), True
        if not current:
            return None
        page = self._range_reader.read(current, self._next_lsn)
        if page is None:
            # Read the entries one by one, to find those that are pruned or corrupt.
            page = self._batch_reader.read(current, self._slot_bits, self._next_lsn)
        self._next_lsn = page.next_lsn
        return page

    def trim(self, entries: Iterable[bytes]) -> list[bytes]:
        """Remove the records below a log start offset from the batches that span it."""
        return [self._starts.trim(data) or data for data in entries]

    def take_raised_watermarks(self) -> dict[int, int]:
        """Return the watermarks raised since the last call. They replace all earlier pages."""
        raised, self._unsent_watermarks = self._unsent_watermarks, {}
        return raised

    def require_slots(self) -> None:
        """Raise Unavailable if one of the slots has been dropped from this node."""
        if self._load_floors() != self._floors:
            raise Unavailable("slots moved to other nodes during the backup", retry_after_s=1)

    def require_complete(self) -> None:
        """Raise Unavailable unless the pages that were read form a consistent backup."""
        self.require_slots()
        if self._has_unsent_states:
            raise _log_changed_error()

    def _create_readers(self, starts: StartOffsets) -> None:
        self._range_reader = RangeReader(self._store, self._windows, self._slot_bits, starts)
        self._batch_reader = BatchReader(self._store, self._windows, starts.is_needed)

    def _find_transactions_lsn(self) -> int | None:
        """Return the start of the first window that a restore needs to decide a transaction."""
        has_changed = self._load_transactions() != self._transactions
        lsns = [self._checkpointed_lsn] if has_changed else []
        for oldest in self._engine.transactions.open_transactions()[:1]:
            lsns += (w.first_lsn for w in self._frozen_windows if w.newest_ns >= oldest.started_ns)
        return min(lsns, default=None)

    def _require_transaction_markers(self) -> None:
        """Raise Unavailable if the windows before the read position may have needed markers.

        Without a cloud tier, the records that those markers decide were deleted with them.
        """
        lsn = self._transactions_lsn
        if self._has_cloud and lsn is not None and self._next_lsn > lsn:
            raise Unavailable(
                f"{OVERTAKEN} transactions to the bucket before they were copied",
                retry_after_s=1,
            )

    def _has_deleted_exported_entries(self) -> bool:
        """Return True if the deleted windows had entries above the frozen watermarks."""
        return any(
            slot in self._slots and last > self._omitted_sequences.get(slot, -1)
            for slot, last, _ in last_deleted_sequences(self._store.state)
        )

    def _raise_watermarks(self) -> None:
        """Cover the uploads of the windows before the read position.

        Later uploads are left out. They may be partly committed, or follow the end of the export.
        """
        known = self._watermarks | self._raised_watermarks
        for slot, watermark in Catalogue(self._store).watermarks():
            if watermark > (after := known.get(slot, -1)):
                for row, _ in self._manifest_parts(slot, after, watermark):
                    if row.end_lsn > self._next_lsn:
                        break
                    self._raised_watermarks[slot] = self._unsent_watermarks[slot] = row.sequence

    def _load_transactions(self) -> list[_State]:
        return [item for _, item in records_of_slots(self._store.state, self._slots)]

    def _load_floors(self) -> dict[int, int]:
        return {
            slot: lsn for slot, lsn in load_floors(self._store.state).items() if slot in self._slots
        }

    def _load_progress(self) -> dict[bytes, bytes]:
        """Read the consumer and compaction progress, which must not be ahead of the messages."""
        records = {
            key: record
            for key, record in load_subscriptions(self._store.state, skipped_kinds=()).items()
            if slot_of_subscription_key(key) in self._slots
        }
        horizons = {
            partition: horizon
            for partition, horizon in load_horizons(self._store.state).items()
            if self._locator.slot(*partition) in self._slots
        }
        return subscription_states(records) | horizon_changes({}, horizons)[0]

    def _all_states(self) -> Iterator[_State]:
        yield from self._progress.items()
        yield from self._transactions
        yield from self._topic_states()
        for slot, watermark in self._watermarks.items():
            yield from self._cloud_index(slot, -1, watermark)
        yield from self._key_indexes()
        # The level is read last, so it covers a finalization during the backup.
        yield from level_states(*self._levels()).items()

    def _states_after_deletion(self) -> Iterator[_State]:
        if not all(map(self._engine.topics.is_known, self._topic_ids)):
            # The backup would restore a purged topic, with holes.
            raise _log_changed_error()
        # The start offsets are read last, so they have passed any manifest that retention removed.
        for slot, watermark in self._raised_watermarks.items():
            yield from self._cloud_index(slot, self._watermarks.get(slot, -1), watermark)
        yield from self._topic_states()
        yield from self._key_indexes()
        yield from level_states(*self._levels()).items()

    def _topic_states(self) -> Iterator[_State]:
        """Yield the topic records, the log start offsets, and the offsets skipped after crashes."""
        for topic_id, record, offsets in iter_topics(self._engine):
            if (name := self._engine.topics.for_segment([topic_id])[0][1]) is None:
                continue
            self._topic_ids.add(topic_id)
            if slot_of(name, 0) in self._slots:
                yield from topic_states({topic_id.to_bytes(8, "big"): record}).items()
            ours = [(topic_id, n) for n in range(len(offsets)) if slot_of(name, n) in self._slots]
            for _, number, applied, resumed in self._snapshots.partition_offsets(ours):
                start_offset = max(applied, self._starts.get(topic_id, number) or 0)
                if start_offset:
                    yield from start_offset_states([(topic_id, number, start_offset)]).items()
                if resumed > start_offset:
                    slot = slot_of(name, number)
                    yield from resume_state(slot, topic_id, number, resumed).items()

    def _cloud_index(self, slot: int, after: int, watermark: int) -> Iterator[_State]:
        """Yield the manifests in ``(after, watermark]``, as if their data had left the disk."""
        parts = [(row.key, part) for row, part in self._manifest_parts(slot, after, watermark)]
        ((_, records),) = slot_records([(slot, 0, 0, watermark)], [])
        yield from states_of_records(parts + records, 0).items()

    def _manifest_parts(self, slot: int, after: int, last: int) -> list[tuple[PartRow, bytes]]:
        """Return a slot's parts with sequences in ``(after, last]``, each with its encoded form."""
        with Catalogue(self._store).reading() as reader:
            following = reader.parts_from(MANIFEST_PART_KEY.pack(slot, after + 1, 0, 0))
            rows = takewhile(lambda row: row.sequence <= last, following)
            return [(row, reader.encoded(row)) for row in rows]

    def _key_indexes(self) -> Iterator[_State]:
        """Yield the idempotency keys and producer state of batches that the export may omit."""
        yield from self._job_ids_state.items()
        for name, value in chain(self._saved_key_indexes(), self._window_key_indexes()):
            if (ours := self._snapshots.filter_dedup(value, self._slot_bits)) is not None:
                yield name, ours

    def _saved_key_indexes(self) -> Iterator[_State]:
        for prefix in (DEDUP_STATE, PUBLISHER_ID_STATE):
            for name, value in self._store.state.items(prefix):
                first_lsn = int.from_bytes(name.removeprefix(prefix)[:_LSN_BYTES], "big")
                is_imported = prefix == PUBLISHER_ID_STATE and first_lsn == IMPORTED_WINDOW
                # A later window's keys would refer to messages that the backup lacks.
                if is_imported or first_lsn < max(self._end_lsn, 1):
                    yield name, value

    def _omits_records(self, window: Window) -> bool:
        with reporting_index_corruption(window):
            return any(map(self._starts.omits_records, self._windows.partition_values(window)))

    def _window_key_indexes(self) -> Iterator[_State]:
        at_ns = newest_saved_ns(self._store.state)
        for window in self._frozen_windows:
            at_ns = index_time_ns(self._store.state, window, at_ns)
            pages: Iterable[dict[bytes, bytes]] = (
                publisher_id_states(self._store.index, window, at_ns) if self._watermarks else ()
            )
            if window.newest_ns >= self._dedup_since_ns and (
                self._watermarks or self._omits_records(window)
            ):
                pages = chain(pages, dedup_states(self._store, window))
            for states in pages:
                yield from states.items()


def _window_versions(windows: Iterable[Window]) -> list[tuple[int, int]]:
    return [(window.first_lsn, window.cleaned_bytes) for window in windows]


def _log_changed_error() -> Unavailable:
    return Unavailable("the log was cleaned or truncated during the backup", retry_after_s=1)
