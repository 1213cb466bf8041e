"""Query the indexes of local windows for the slots and topics that need uploading."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from sprawl._native import last_entries
from sprawl.cloud.plan.permits import Epochs, Sequences
from sprawl.limits import (
    SLOTS_COUNT,
)
from sprawl.log.catalogue.manifest_records import SlotSequence, window_ends
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.build_records import load_unfinished_combined
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.checkpoint.slot_ends import sequence_after_snapshot
from sprawl.log.index.windows import IndexCorrupted, Window, Windows, newest_sequences
from sprawl.log.store.log_store import LogStore

if TYPE_CHECKING:
    from sprawl.log.tiering_source import TieringSource

ALL_SLOTS: Final[Epochs] = dict.fromkeys(range(SLOTS_COUNT), 0)
"""The slots and epochs that a standalone node leads."""

INTERNAL_TOPIC_ID_MAX: Final = 3
"""The highest id of an internal topic."""

_PARTITIONS_SECTION: Final = b"\x01"


class WindowQueries:
    """Read-only queries on the indexes of sealed log windows, for planning uploads.

    They block and can raise IndexCorrupted; run them with ``query``.
    """

    def __init__(
        self, store: LogStore, windows: Windows, catalogue: Catalogue, disk: TieringSource
    ) -> None:
        self._log_store: Final = store
        self._windows: Final = windows
        self._catalogue: Final = catalogue
        self._disk: Final = disk

    async def query[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a query on a thread. If an index is corrupt, rebuild it and retry once."""
        try:
            return await asyncio.to_thread(function, *args, **kwargs)
        except IndexCorrupted as error:
            await self._disk.verify_index(error.window)
            return await asyncio.to_thread(function, *args, **kwargs)

    def window_ends(self, places: Collection[SlotSequence]) -> dict[SlotSequence, int]:
        """Map each (slot, sequence) to the end LSN of its sealed log window, or to 0 if none."""
        newest = (
            (window.end_lsn, newest_sequences(self._log_store.index, window))
            for window in self._windows.all
        )
        return window_ends(places, partial(last_deleted_sequence, self._log_store.state), newest)

    def upload_end_lsn(self, lasts: Sequences) -> int | None:
        """Return the LSN up to which to upload for each slot to reach its sequence in ``lasts``.

        Return 0 if nothing needs uploading, or None if some of the data is not sealed yet.
        """
        places = [
            (slot, last)
            for slot, last in lasts.items()
            if last
            > max(
                self._catalogue.watermark(slot), last_deleted_sequence(self._log_store.state, slot)
            )
        ]
        ends = self.window_ends(places)
        absent = [place for place, end_lsn in ends.items() if not end_lsn]
        if any(
            last >= sequence_after_snapshot(self._log_store.state, slot) for slot, last in absent
        ):
            return None
        # A snapshot omits entries such as acks. The batches before them can be in any window.
        windows = self._windows.all
        return windows[-1].end_lsn if absent and windows else max(ends.values(), default=0)

    def first_partly_uploaded(self) -> Window | None:
        """Return the oldest window whose build may be committed in only some of its slots."""
        unfinished = load_unfinished_combined(self._log_store.state)
        for window in self._windows.all:
            newest = newest_sequences(self._log_store.index, window)
            are_covered = {self._catalogue.watermark(slot) >= at for slot, at in newest.items()}
            if len(are_covered) > 1 or any(one.includes(window) for one in unfinished):
                return window
        return None

    def deleted_sequences(self, lasts: Sequences) -> dict[int, int]:
        """Return the highest locally deleted sequence of each slot whose upload is behind.

        ``lasts`` maps slots to the sequence that their upload should reach. Slots from which
        retention and cleaning have deleted nothing are omitted.
        """
        behind = (slot for slot, last in lasts.items() if self._catalogue.watermark(slot) < last)
        return {
            slot: cut
            for slot in behind
            if (cut := last_deleted_sequence(self._log_store.state, slot)) >= 0
        }

    def find_fully_deleted_slots(self, lasts: Sequences) -> tuple[dict[int, int], int]:
        """Find the slots whose messages still to be uploaded were all deleted locally.

        ``lasts`` maps slots to the sequence that their upload should reach. Return its entries for
        those slots, and the LSN up to which the log must be uploaded next for the partly deleted
        ones. Cleaning can leave older messages in place, so the highest deleted sequence alone
        proves nothing.
        """
        deleted_sequences, end_lsn = self.deleted_sequences(lasts), 0
        fully_deleted: list[int] = []
        for window in self._windows.all:
            if not deleted_sequences:
                break
            # An incomplete index would hide messages.
            self._windows.verify_window_index(window)
            newest, pending = (
                newest_sequences(self._log_store.index, window),
                self.last_sequences_to_upload(window, deleted_sequences),
            )
            for slot in deleted_sequences.keys() & newest.keys():
                is_beyond = lasts[slot] <= deleted_sequences[slot] < newest[slot]
                if slot in pending and not is_beyond:
                    end_lsn = window.end_lsn
                    del deleted_sequences[slot]
                elif lasts[slot] <= newest[slot]:
                    fully_deleted.append(slot)
                    del deleted_sequences[slot]
        fully_deleted += [slot for slot, cut in deleted_sequences.items() if lasts[slot] <= cut]
        return {slot: lasts[slot] for slot in fully_deleted}, end_lsn

    def last_sequences_to_upload(self, window: Window, slots: Epochs = ALL_SLOTS) -> dict[int, int]:
        """Map each of ``slots`` with data to upload in a log window to its last sequence there."""
        newest = newest_sequences(self._log_store.index, window)
        return {
            slot: newest[slot]
            for slot in sorted({slot for _, slot in self.topics(window.first_lsn)})
            if slot in slots and self._catalogue.watermark(slot) < newest.get(slot, -1)
        }

    def last_sequences_of_build(self, windows: Sequence[Window], slots: Epochs) -> dict[int, int]:
        """Like ``last_sequences_to_upload``, for consecutive windows."""
        lasts: dict[int, int] = {}
        for window in windows:
            newest = newest_sequences(self._log_store.index, window) if lasts else {}
            earlier = {slot: max(last, newest.get(slot, -1)) for slot, last in lasts.items()}
            lasts = self.last_sequences_to_upload(window, slots) | earlier
        return lasts

    def topics(self, first_lsn: int) -> set[tuple[int, int]]:
        """Return (topic id, slot) for the user messages in the log window at ``first_lsn``."""
        found: set[tuple[int, int]] = set()
        for _, value in self._log_store.index.items(
            first_lsn.to_bytes(8, "big") + _PARTITIONS_SECTION
        ):
            found |= {
                (one.topic_id, one.slot)
                for one in last_entries(value)
                if one.topic_id > INTERNAL_TOPIC_ID_MAX
            }
        return found
