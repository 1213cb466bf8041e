"""Read committed subscription records from sealed windows and from the unsealed end of the log."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import batched
from typing import Final

from sprawl._native import Replicas
from sprawl.delivery.state.inactive_shards import SavedProgress, progress_in_slot
from sprawl.delivery.state.records import SlotRecords, by_slot, key_in_slot, split_key

ReadSealed = Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]]
"""Reads the records with the given key prefixes from sealed windows."""

_SLOTS_PER_READ: Final = 64


class RecordReader:
    """Reads the newest committed record of each key in a replicated log.

    Every method reads the unsealed records first, so that a concurrent seal hides nothing.
    """

    def __init__(self, replicas: Replicas, read_sealed: ReadSealed) -> None:
        self._replicas: Final = replicas
        self.read_sealed: Final = read_sealed

    async def read_slots(
        self, slots: Sequence[int], consume: Callable[[dict[int, SlotRecords]], Awaitable[None]]
    ) -> None:
        """Pass the records of all ``slots`` to ``consume`` by slot, a few slots at a time."""
        unsealed: dict[int | None, dict[bytes, bytes | None]] = {}
        for key, value in self._unsealed_records().items():
            unsealed.setdefault(split_key(key)[0], {})[key] = value
        for batch in batched(slots, _SLOTS_PER_READ, strict=False):
            found: dict[bytes, bytes | None] = {
                **await self.read_sealed(list(map(key_in_slot, batch)))
            }
            for slot in batch:
                found |= unsealed.get(slot, {})
            own, _ = by_slot(found)
            await consume({slot: own.get(slot, {}) for slot in batch})

    async def read_progress(
        self, slots: Iterable[int], prefixes: Sequence[bytes]
    ) -> list[SavedProgress]:
        """Read the progress records with the given key prefixes from ``slots``."""
        if not (wanted := sorted(set(slots))):
            return []
        unsealed = dict(self._replicas.unsealed_in(wanted, prefixes))
        sealed = await self.read_sealed(
            [key_in_slot(slot) + one for slot in wanted for one in prefixes]
        )
        own, _ = by_slot({**sealed, **unsealed})
        return [saved for slot, records in own.items() for saved in progress_in_slot(slot, records)]

    async def read_unprefixed(self, prefixes: Sequence[bytes]) -> SlotRecords:
        """Read the records without a slot prefix. ``prefixes`` limits the read of sealed windows."""
        unsealed = self._unsealed_records()
        return by_slot({**await self.read_sealed(prefixes), **unsealed})[1]

    def _unsealed_records(self) -> dict[bytes, bytes | None]:
        found = self._replicas.unsealed_subscriptions()
        assert found is not None, "available since the initial scan"
        return dict(found)
