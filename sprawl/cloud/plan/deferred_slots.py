"""Leave the slots with open transactions out of uploads, and track the windows that still need them.

Invariants:

- A slot that is deferred in one window is deferred in all later ones, because its upload watermark
  must not skip data.
- A standalone node stores a build's slots before it uploads them. They determine the object names,
  so a retry after a crash overwrites the same objects instead of duplicating their rows.

Segments have only committed rows, so a window first waits a few seconds for its open transactions.
Windows are dropped in log order, so a deferred slot keeps all later ones on disk until its
transaction ends, or a filling disk aborts it.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from sprawl._native import slot_of
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.pipeline import LocalWindow
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.common.native_types import PartitionTransaction
from sprawl.errors import LogDamaged, NotFound
from sprawl.limits import TRANSACTION_BLOCKING_S_MAX
from sprawl.log.index.windows import Window, newest_sequences
from sprawl.system.clock import SECOND_NS
from sprawl.util.decoding import prepared

# Followed by a window's first LSN.
_SPLIT_STATE: Final = b"deferred:"


class _Blocker(NamedTuple):
    """An open transaction, its slot, and the first window that it blocks."""

    transaction: PartitionTransaction
    slot: int
    first_lsn: int


class _Split(Struct, array_like=True, frozen=True):
    """The slots of a window that are not uploaded yet. Field order is a stored format."""

    building: frozenset[int] = frozenset()
    deferred: frozenset[int] = frozenset()


class DeferredSlots:
    """Selects the slots of each build. A pass selects windows in log order, and ``resume`` ends it."""

    def __init__(self, log: LocalLog, window_queries: WindowQueries) -> None:
        self._log: Final = log
        self._query: Final = window_queries.query
        self._blockers: list[_Blocker] = []
        self._splits: dict[int, _Split] = {
            int.from_bytes(name.removeprefix(_SPLIT_STATE)): msgpack.decode(
                value, type=prepared(_Split)
            )
            for name, value in log.store.state.items(_SPLIT_STATE)
        }
        self._stored_lsns: Final = set(self._splits)
        # The end of the last selected window in this pass, and in any pass.
        self._selected_lsn = 0
        self._due_lsn = 0
        self._has_deleted_incomplete = False

    @property
    def blocking_transactions(self) -> list[PartitionTransaction]:
        """The open transactions in the windows that are due for upload, oldest first."""
        return [one.transaction for one in self._blockers if one.first_lsn < self._due_lsn]

    @property
    def can_resume(self) -> bool:
        """Whether this pass has deferred a slot whose transactions have ended, or whose data is gone."""
        return self._has_deleted_incomplete or any(
            lsn < self._selected_lsn and not split.deferred <= self._blocked_slots(lsn)
            for lsn, split in self._splits.items()
        )

    def resume(self) -> None:
        """Start a new pass at the oldest window. No upload may be in progress."""
        self._selected_lsn, self._has_deleted_incomplete = 0, False
        if self._log.disk.is_replica:
            # Another leader may have uploaded the slots. The watermarks tell what is left.
            self._splits.clear()

    def first_incomplete_lsn(self, below_lsn: int) -> int | None:
        """Return the start of the oldest partly uploaded window below ``below_lsn``, if any."""
        lsns = (lsn for lsn, split in self._splits.items() if split.building or split.deferred)
        return min((lsn for lsn in lsns if lsn < below_lsn), default=None)

    def has_deferred_slots(self, first_lsn: int) -> bool:
        """Return whether a build of the window at ``first_lsn`` would have to leave slots out."""
        return bool(self._excluded_slots(first_lsn))

    def has_recent_transaction(self, window: Window) -> bool:
        """Return whether a window has a transaction that is likely to end soon."""
        since_ns = self._log.now_ns() - TRANSACTION_BLOCKING_S_MAX * SECOND_NS
        return any(
            one.first_lsn <= window.first_lsn and one.transaction.started_ns > since_ns
            for one in self._blockers
        )

    async def refresh(self, windows: Sequence[Window]) -> None:
        """Find the open transactions in the sealed ``windows``, and forget deleted windows."""
        found = self._log.engine.transactions.open_transactions(led_only=False)
        recent = [one for one in windows if one.newest_ns >= found[0].started_ns] if found else []
        # The build repairs a corrupt index, and checks its slots again.
        with suppress(LogDamaged):
            self._blockers = await self._query(self._locate, found, recent) if recent else []
        if self._splits or self._stored_lsns:
            lsns = {window.first_lsn for window in windows}
            for lsn in self._splits.keys() - lsns:
                self._has_deleted_incomplete |= bool(self._splits.pop(lsn).deferred)
            if deleted := self._stored_lsns - lsns:
                await self._log.disk.put_states({}, list(map(_state_key, deleted)))
                self._stored_lsns.difference_update(deleted)

    def select_for_permit(self, window: LocalWindow, pending: Collection[int]) -> frozenset[int]:
        """On a replica, return those of a window's ``pending`` slots that can be uploaded now."""
        self._splits.pop(window.first_lsn, None)
        split = self._split(window, frozenset(pending))
        if split.deferred:
            self._splits[window.first_lsn] = _Split(deferred=split.deferred)
        self._mark_selected(window)
        return split.building

    async def select_standalone(self, window: LocalWindow) -> frozenset[int] | None:
        """Return the slots of a window's next build, or None for the whole window."""
        lsn, split = window.first_lsn, self._splits.get(window.first_lsn)
        if split is None and not self._excluded_slots(lsn):
            self._mark_selected(window)
            return None
        slots, pending = await self._query(self._read_slots, lsn)
        if split is None or not split.building & pending:
            split = self._split(window, slots if split is None else split.deferred)
            await self._store(lsn, split)
        self._mark_selected(window)
        return split.building

    async def mark_committed(self, window: LocalWindow) -> None:
        """Record that a standalone node has committed a window's build."""
        if (split := self._splits.get(window.first_lsn)) is not None:
            await self._store(window.first_lsn, _Split(deferred=split.deferred))

    def _mark_selected(self, window: LocalWindow) -> None:
        self._selected_lsn, self._due_lsn = window.end_lsn, max(self._due_lsn, window.end_lsn)

    def _split(self, window: LocalWindow, slots: frozenset[int]) -> _Split:
        excluded = self._excluded_slots(window.first_lsn)
        return _Split(slots - excluded, slots & excluded)

    def _excluded_slots(self, first_lsn: int) -> set[int]:
        earlier = (split.deferred for lsn, split in self._splits.items() if lsn < first_lsn)
        return self._blocked_slots(first_lsn).union(*earlier)

    def _blocked_slots(self, first_lsn: int) -> set[int]:
        return {one.slot for one in self._blockers if one.first_lsn <= first_lsn}

    async def _store(self, first_lsn: int, split: _Split) -> None:
        if self._splits.get(first_lsn) != split:
            await self._log.disk.put_states({_state_key(first_lsn): msgpack.encode(split)})
            self._splits[first_lsn] = split
            self._stored_lsns.add(first_lsn)

    def _read_slots(self, first_lsn: int) -> tuple[frozenset[int], set[int]]:
        """Return a window's slots, and those with entries above their upload watermark."""
        log, newest = self._log, dict[int, int]()
        for window in log.windows.all:
            if window.first_lsn == first_lsn:
                # A slot that is missing from a corrupt index would never be uploaded.
                log.windows.verify_window_index(window)
                newest = newest_sequences(log.store.index, window)
        pending = {slot for slot, last in newest.items() if log.catalogue.watermark(slot) < last}
        return frozenset(newest), pending

    def _locate(
        self, transactions: Sequence[PartitionTransaction], windows: Sequence[Window]
    ) -> list[_Blocker]:
        found = (self._find_blocker(one, windows) for one in transactions)
        return [one for one in found if one is not None]

    def _find_blocker(
        self, transaction: PartitionTransaction, windows: Sequence[Window]
    ) -> _Blocker | None:
        partition = transaction.topic_id, transaction.partition
        with suppress(NotFound):
            # A purge moves the last stable offset past the start of an open transaction.
            stable_offset = self._log.engine.transactions.last_stable_offset(*partition)
            offset = max(transaction.first_offset, stable_offset)
            for window in windows:
                if window.newest_ns >= transaction.started_ns and next(
                    self._log.windows.batches_in(window, *partition, offset), None
                ):
                    slot = slot_of(transaction.topic, transaction.partition)
                    return _Blocker(transaction, slot, window.first_lsn)
        return None


def _state_key(first_lsn: int) -> bytes:
    return _SPLIT_STATE + first_lsn.to_bytes(8)
