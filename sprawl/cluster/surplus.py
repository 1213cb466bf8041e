"""Drop the slots that this node no longer stores, once their replicas have all of their data.

Nothing is dropped during a backup, or while this node owns a subscription that is not sharded yet,
because that reads the local copies.
"""

import logging
from typing import Final

from sprawl import background
from sprawl.cluster.slot_copies import Layout, SlotCopies, StoredLog
from sprawl.common.model import ALL_SLOTS
from sprawl.limits import SURPLUS_CHECK_S

_log: Final = logging.getLogger("sprawl.cluster")
# A drop reads every index and suspends retention, so it may take only a fifth of the time.
_PAUSE_FACTOR: Final = 4
# A scan takes milliseconds. After one that found nothing, this many are skipped unless slots move.
_SKIPPED_SCANS_MAX: Final = 15

_Surplus = dict[int, tuple[int, frozenset[str]]]
"""The local end sequence and the assigned replicas of each surplus slot."""


class SurplusSlots:
    """Finds the local data of slots that have moved to other nodes, and drops it."""

    def __init__(self, copies: SlotCopies, log: StoredLog) -> None:
        self._copies: Final = copies
        self._log: Final = log
        # The layout and the kept slots at the last scan, if it found nothing.
        self._last_empty_scan: tuple[Layout, int] | None = None
        self._skipped_scans = 0

    async def run(self) -> None:
        """Check periodically until cancelled."""
        await background.every(
            "cluster.drop-surplus", SURPLUS_CHECK_S, self.round, pause_factor=_PAUSE_FACTOR
        )

    async def round(self) -> None:
        """Drop the surplus slots that all their replicas confirm. Raises Unavailable."""
        if not (surplus := self._find_surplus()):
            return
        statuses = await self._copies.fetch_statuses(
            {name for _, replicas in surplus.values() for name in replicas}
        )
        confirmed = {
            slot: (end, replicas)
            for slot, (end, replicas) in surplus.items()
            if sum(statuses[name].confirms(slot, end) for name in statuses.keys() & replicas)
            >= self._copies.replication_factor
        }
        if confirmed:
            # A slot may return or move again while the drop waits for its turn.
            await self._log.drop_surplus(
                confirmed, lambda: confirmed.items() <= self._find_surplus().items()
            )
            _log.info("Dropped the local copy of %d slots that other nodes store", len(confirmed))

    def _find_surplus(self) -> _Surplus:
        layout = self._copies.layout()
        if layout is None or layout.stored == ALL_SLOTS or not layout.is_placed:
            return {}
        kept = layout.stored | self._copies.incomplete()
        if self._last_empty_scan == (layout, kept) and self._skipped_scans < _SKIPPED_SCANS_MAX:
            self._skipped_scans += 1
            return {}
        surplus = {
            slot: (end, frozenset(layout.entries[slot].replicas))
            for slot, end in self._log.kept_ends().items()
            if end and not kept >> slot & 1
        }
        self._last_empty_scan, self._skipped_scans = None if surplus else (layout, kept), 0
        return surplus
