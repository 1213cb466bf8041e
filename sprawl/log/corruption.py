"""What of the log cannot be read any more, as far as anybody has found out.

In: ranges that a read, the scrubber or a start met. Out: their number, and a list. Invariants: a range
counts once, whoever meets it and however often; nothing waits here. Source: docs/design/disk.md.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Final

from sprawl.errors import LogDamaged
from sprawl.limits import DAMAGED_KNOWN_MAX, DAMAGED_LISTED_MAX
from sprawl.log.stats import DamagedRange
from sprawl.log.windows import Windows

Claim = tuple[int, int, int, int]
"""Topic id, partition, first offset and records, by the header of a damaged envelope."""


class Damages:
    """Damage found since the start; reads note it on pool threads, others on the loop."""

    def __init__(self, windows: Windows, is_known: Callable[[int], bool]) -> None:
        self._windows = windows
        self._is_known = is_known
        self._known: Final[set[tuple[int, ...]]] = set()
        self._listed: Final[list[DamagedRange]] = []
        self._everywhere_count = 0
        self._gate = threading.Lock()

    @property
    def count(self) -> int:
        """Ranges found, ``DAMAGED_KNOWN_MAX`` at most."""
        return len(self._known)

    @property
    def own_count(self) -> int:
        """Those of them that another node may have."""
        return len(self._known) - self._everywhere_count

    @property
    def listed(self) -> Sequence[DamagedRange]:
        """The first ``DAMAGED_LISTED_MAX`` of those whose offsets are known."""
        with self._gate:
            return tuple(self._listed)

    def note(self, found: DamagedRange) -> bool:
        """Counts and lists offsets; False when they were known."""
        with self._gate:
            if any(_covers(known, found) for known in self._listed):
                return False
            is_new = self._add((found.topic_id, found.partition, found.first, found.end))
            if is_new and len(self._listed) < DAMAGED_LISTED_MAX:
                self._listed.append(found)
            return is_new

    def note_everywhere(self, found: DamagedRange) -> bool:
        """The same of offsets that no node has: a copy of another log would not mend them. On the loop."""
        is_new = self.note(found)
        self._everywhere_count += is_new
        return is_new

    def note_lost(self, lsn: int, claim: Claim | None, why: str) -> None:
        """Counts damage from a log position on that no index names; lists it where offsets can be told.

        Blocks.
        """
        if found := self._claimed(claim, why):
            self.note(found)
            return
        with self._gate:
            self._add((lsn,))

    def _claimed(self, claim: Claim | None, why: str) -> DamagedRange | None:
        """The offsets that a damaged envelope had, when the whole batches beside it leave them open.

        Its header may be what is damaged: it is believed only where it joins one of them, or is of the
        first batch of a partition.
        """
        if claim is None or not self._is_known(claim[0]):
            return None
        topic_id, partition, base, records = claim
        end = base + records
        try:
            later = next(self._windows.batches(topic_id, partition, base), None)
            before = (
                next(self._windows.batches(topic_id, partition, base - 1), None) if base else None
            )
        except LogDamaged:
            return None
        if later is not None and later.base < end:
            return None
        joins_before = base == 0 or (before is not None and before.end == base)
        joins_later = later is not None and later.base == end
        if not (joins_before or joins_later):
            return None
        return DamagedRange(topic_id, partition, base, end, why)

    def _add(self, key: tuple[int, ...]) -> bool:
        if key in self._known or len(self._known) >= DAMAGED_KNOWN_MAX:
            return False
        self._known.add(key)
        return True


def _covers(known: DamagedRange, found: DamagedRange) -> bool:
    is_same = (known.topic_id, known.partition) == (found.topic_id, found.partition)
    return is_same and known.first <= found.first and found.end <= known.end
