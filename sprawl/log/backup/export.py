"""Export the slots that this node leads, as one part of a cluster's backup.

Internal topics are exported as state records, and client batches as log entries. The methods block,
so call them on pool threads.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from sprawl._native import Engine, SlotSnapshots, slot_of
from sprawl.cloud.commit.slot_scans import iter_topics, slot_of_subscription_key
from sprawl.errors import Unavailable
from sprawl.limits import SNAPSHOT_PAGE_BYTES, STATES_PUT_MAX
from sprawl.log.catalogue.segments import (
    COLD_STATE,
    MANIFEST_PART_KEY,
    Catalogue,
    slot_records,
    states_of_records,
)
from sprawl.log.index.checkpoint import (
    DEDUP_STATE,
    dedup_states,
    load_subscriptions,
    start_offset_states,
    subscription_states,
    topic_states,
)
from sprawl.log.index.floors import load_floors
from sprawl.log.index.publisher_ids import PUBLISHER_ID_STATE, publisher_id_states
from sprawl.log.index.slot_entries import Batch, batches_of
from sprawl.log.index.snapshot_base import resume_state
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.log_store import LogStore, Pruned
from sprawl.model import slot_bits, slots_of

_WINDOW_END_BYTES: Final = 8

_State = tuple[bytes, bytes]


class SlotExport:
    """Captures consumer progress when it is created, and the messages later, in ``freeze``."""

    def __init__(
        self, store: LogStore, windows: Windows, engine: Engine, slots: Sequence[int], now_ns: int
    ) -> None:
        self._store: Final = store
        self._windows: Final = windows
        self._engine: Final = engine
        self._snapshots: Final = SlotSnapshots(engine)
        self._slots: Final = frozenset(slots)
        self._dedup_since_ns: Final = engine.remembered_since(now_ns)
        self._floors: Final = self._load_floors()
        self._subscriptions: Final = {
            key: record
            for key, record in load_subscriptions(store).items()
            if slot_of_subscription_key(key) in self._slots
        }
        self._frozen: Sequence[Window] = ()
        self._covers: dict[int, int] = {}
        self._states: Iterator[_State] = iter(())
        self._batches: Iterator[list[Batch]] = iter(())

    def freeze(self) -> dict[int, int]:
        """Limit the export to the sealed log. Return the slots' upload watermarks."""
        self._frozen = self._windows.all
        covers = Catalogue(self._store).covers()
        self._covers = {slot: cover for slot, cover in covers if slot in self._slots}
        self._states, self._batches = self._iter_states(), self._iter_batches()
        return self._covers

    def next_states(self) -> list[_State]:
        """Return the next page of state records, or [] at the end."""
        page, size = [], 0
        for name, value in self._states:
            page.append((name, value))
            size += len(name) + len(value)
            if size >= SNAPSHOT_PAGE_BYTES or len(page) >= STATES_PUT_MAX:
                break
        return page

    def next_batches(self) -> list[tuple[Batch, bytes | None]]:
        """Read the next page of batches, or [] at the end. None is pruned, and b"" is corrupt."""
        page = next(self._batches, [])
        found = self._store.read_entries([(batch.lsn, batch.length) for batch in page])
        return [
            (batch, None if isinstance(data, Pruned) else self._verified(data))
            for batch, data in zip(page, found, strict=True)
        ]

    def require_slots(self) -> None:
        """Raise Unavailable if one of the slots has been dropped from this node."""
        if self._load_floors() != self._floors:
            raise Unavailable("slots moved to other nodes during the backup", retry_after_s=1)

    def _verified(self, data: object) -> bytes:
        return data if isinstance(data, bytes) and SlotSnapshots.is_intact(data) else b""

    def _load_floors(self) -> dict[int, int]:
        return {slot: lsn for slot, lsn in load_floors(self._store).items() if slot in self._slots}

    def _require_unchanged(self, window: Window) -> None:
        version = window.first_lsn, window.cleaned_bytes
        if not any((one.first_lsn, one.cleaned_bytes) == version for one in self._windows.all):
            raise Unavailable("the log was cleaned or truncated during the backup", retry_after_s=1)

    def _iter_batches(self) -> Iterator[list[Batch]]:
        slots = slots_of(self._slots)
        for window in self._frozen:
            self._require_unchanged(window)
            self._windows.verify_window_index(window)
            page: list[Batch] = []
            size = 0
            for batch in batches_of(self._store, window, slots):
                if size >= SNAPSHOT_PAGE_BYTES:
                    yield page
                    self._require_unchanged(window)
                    page, size = [], 0
                page.append(batch)
                size += batch.length
            if page:
                yield page

    def _iter_states(self) -> Iterator[_State]:
        yield from subscription_states(self._subscriptions).items()
        for topic_id, record, offsets in iter_topics(self._engine):
            if (name := self._engine.topics_for_segment([topic_id])[0][1]) is None:
                continue
            if slot_of(name, 0) in self._slots:
                yield from topic_states({topic_id.to_bytes(8, "big"): record}).items()
            ours = [(topic_id, n) for n in range(len(offsets)) if slot_of(name, n) in self._slots]
            for _, number, low, resumed in self._snapshots.partition_offsets(ours):
                if low:
                    yield from start_offset_states([(topic_id, number, low)]).items()
                if resumed > low:
                    slot = slot_of(name, number)
                    yield from resume_state(slot, topic_id, number, resumed).items()
        for slot, cover in self._covers.items():
            yield from self._cloud_index(slot, cover)
        bits = slot_bits(slots_of(self._slots))
        for key, value in self._key_indexes():
            if (filtered := self._snapshots.filter_dedup(value, bits)) is not None:
                yield key, filtered

    def _cloud_index(self, slot: int, cover: int) -> Iterator[_State]:
        """Yield the manifest states up to ``cover``, as if their data had left the disk."""
        for name, value in self._store.state_iter(COLD_STATE + slot.to_bytes(2, "big")):
            if MANIFEST_PART_KEY.unpack(name.removeprefix(COLD_STATE))[1] <= cover:
                yield name, bytes(_WINDOW_END_BYTES) + value[_WINDOW_END_BYTES:]
        ((_, watermark),) = slot_records([(slot, 0, 0, cover)], [])
        yield from states_of_records(watermark, 0).items()

    def _key_indexes(self) -> Iterator[_State]:
        """Yield the idempotency keys and producer state of batches that the export may omit."""
        yield from self._store.state_iter(DEDUP_STATE)
        yield from self._store.state_iter(PUBLISHER_ID_STATE)
        for window in self._frozen if self._covers else ():
            pages: Iterable[dict[bytes, bytes]] = publisher_id_states(self._store, window)
            if window.newest_ns >= self._dedup_since_ns:
                pages = chain(pages, dedup_states(self._store, window))
            for states in pages:
                yield from states.items()
