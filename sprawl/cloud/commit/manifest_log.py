"""Write ``$sys.manifest`` for the slots that this node leads, and keep their catalogue current.

Followers apply manifest records when they seal a window. A leader therefore seals what it has
inherited before it uses a slot's catalogue, and applies its own records as soon as they commit.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from sprawl.cloud.plan.interfaces import LocalLog, Records
from sprawl.cloud.plan.permits import Epochs
from sprawl.errors import Unavailable
from sprawl.log.catalogue.manifest_records import Record
from sprawl.log.catalogue.updates import SlotUpdate, split_into_transactions

# Slots appended to before yielding to the event loop.
_SLOTS_PER_TURN: Final = 32
_COMMIT_POLL_S: Final = 0.01
# How long a request waits for inherited entries to commit before it leaves their slots out.
_CATCH_UP_S: Final = 1.0


class ManifestLog:
    """Appends and applies the manifest records of the slots that this node leads."""

    def __init__(self, log: LocalLog) -> None:
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._windows: Final = log.windows
        self._catalogue: Final = log.catalogue
        self._replica_positions: Final = log.positions
        self._now_ns: Final = log.now_ns
        # For each slot, an epoch and the LSN below which all of its unapplied records lie.
        self._inherited_until: Final[dict[int, tuple[int, int]]] = {}
        self._locked_slots: Final[set[int]] = set()

    def led_epochs(self) -> dict[int, int]:
        """Return the slots that this node serves as leader, with their epochs."""
        slots = self._engine.led_slots()
        return dict.fromkeys(slots, 0) | {
            one.slot: one.epoch for one in self._replica_positions(slots)
        }

    def invalidate(self, slots: Iterable[int]) -> None:
        """Record that ``slots`` may have records that only sealing will apply."""
        for slot in slots:
            self._inherited_until.pop(slot, None)

    @asynccontextmanager
    async def lock(self, epochs: Epochs) -> AsyncIterator[list[int]]:
        """Lock and yield the slots that are led in ``epochs`` and have a current catalogue.

        A replica omits locked slots, because their request may be waiting for a quorum.
        """
        while not (self._disk.is_replica or self._locked_slots.isdisjoint(epochs)):  # noqa: ASYNC110
            await asyncio.sleep(_COMMIT_POLL_S)
        wanted = [slot for slot in self.slots_still_led(epochs) if slot not in self._locked_slots]
        self._locked_slots.update(wanted)
        try:
            if self._disk.is_replica:
                yield await self._catch_up({slot: epochs[slot] for slot in wanted})
            else:
                yield wanted
        finally:
            self._locked_slots.difference_update(wanted)

    def slots_still_led(self, epochs: Epochs) -> list[int]:
        """Return the slots that this node leads in the given epochs, in ascending order."""
        return [slot for slot, epoch in self.led_epochs().items() if epochs.get(slot) == epoch]

    async def _catch_up(self, epochs: Epochs) -> list[int]:
        stale = [
            s for s, epoch in epochs.items() if self._inherited_until.get(s, (-1, 0))[0] != epoch
        ]
        ends = {one.slot: one.end for one in self._replica_positions(stale)}
        clock = asyncio.get_running_loop().time
        until_s = clock() + _CATCH_UP_S
        while (uncommitted := self._uncommitted_slots(ends)) and clock() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(_COMMIT_POLL_S)
        self.invalidate(stale)
        head_lsn = self._engine.head_lsn()
        for slot in set(stale) - uncommitted:
            self._inherited_until[slot] = epochs[slot], head_lsn if ends.get(slot) else 0
        lsns = {
            slot: self._inherited_until[slot][1] for slot in epochs if slot in self._inherited_until
        }
        sealed_lsn = self._windows.all[-1].end_lsn if self._windows.all else 0
        if max(lsns.values(), default=0) > sealed_lsn:
            with suppress(Unavailable):
                sealed_lsn = await self._disk.seal_until_now()
        ready = [
            s
            for s in self.slots_still_led(epochs)
            if s in self._inherited_until and lsns[s] <= sealed_lsn
        ]
        self._inherited_until.update({slot: (epochs[slot], 0) for slot in ready})
        return ready

    def _uncommitted_slots(self, ends: Mapping[int, int]) -> set[int]:
        return {
            one.slot for one in self._replica_positions([*ends]) if one.committed < ends[one.slot]
        }

    async def append(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Append records without applying them, and wait until they commit.

        Raises Unavailable (``no_leader``) if another node leads one of the slots. Some records may
        have been appended by then.
        """
        slots, end_lsn = [slot for slot, _ in recorded], 0
        epochs = {one.slot: one.epoch for one in self._replica_positions(slots)}
        for number, (slot, records) in enumerate(recorded, 1):
            end_lsn = self._engine.record_manifests(slot, records, self._now_ns())
            if number % _SLOTS_PER_TURN == 0:
                # Let publishes run between groups of slots.
                await asyncio.sleep(0)
        ends = {one.slot: one.end for one in self._replica_positions(slots)}
        await self._disk.wait_until_synced(end_lsn)
        while True:
            # A new leader may have replaced the entries with its own.
            if {one.slot: one.epoch for one in self._replica_positions(slots)} != epochs:
                raise Unavailable("a slot's leader changed", code="no_leader", retry_after_s=1)
            if not self._uncommitted_slots(ends):
                return
            await asyncio.sleep(_COMMIT_POLL_S)

    async def commit(
        self, recorded: Sequence[tuple[int, list[Record]]], updates: Sequence[SlotUpdate]
    ) -> None:
        """Append records, then apply ``updates``, their parsed form, to the catalogue."""
        await self.append(recorded)
        await self._apply_to_catalogue(updates)

    async def _apply_to_catalogue(self, updates: Sequence[SlotUpdate]) -> None:
        for batch in split_into_transactions(updates):
            await self._disk.run_transaction(partial(self._catalogue.apply, batch))
