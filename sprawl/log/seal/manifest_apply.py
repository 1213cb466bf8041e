"""Apply replicated ``$sys.manifest`` records to the local cloud catalogue.

Records are applied when their window is sealed, so they are known to be committed. They produce the
same catalogue as on the leader, with local log positions. Records that were already applied are
skipped.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Final, NamedTuple

from sprawl.log.catalogue.manifest_records import (
    SlotSequence,
    manifest_records,
    removed_parts,
    window_ends,
)
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.catalogue.updates import PARTS_PER_TRANSACTION, SlotUpdate, split_into_transactions
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.index.windows import Window, newest_sequences, newest_sequences_in
from sprawl.log.open_log import OpenLog
from sprawl.log.store.index_store import Item, Section, section_values
from sprawl.log.store.log_store import LogStore


class CatalogueUpdate(NamedTuple):
    """The changes in a sealed window: the records to apply, and then the parts to remove."""

    slots: list[SlotUpdate]
    removed_keys: list[bytes]


def plan_catalogue_update(
    store: LogStore,
    catalogue: Catalogue,
    windows: Sequence[Window],
    sealed: Window,
    items: Sequence[Item],
) -> CatalogueUpdate | None:
    """Return the unapplied cloud catalogue changes in a newly sealed log window, or None.

    ``items`` is the index of that window, ``sealed``, and ``windows`` are the earlier ones. Raises
    IndexCorrupted if one of their indexes is corrupt.
    """
    values = list(section_values(items, Section.STATE))
    records = [record for value in values for record in manifest_records(value)]
    removed = [key for value in values for key in removed_parts(value)]

    def newest() -> Iterator[tuple[int, Mapping[int, int]]]:
        for window in windows:
            yield window.end_lsn, newest_sequences(store.index, window)
        yield sealed.end_lsn, newest_sequences_in(section_values(items, Section.SLOTS))

    def ends(sequences: Collection[SlotSequence]) -> dict[SlotSequence, int]:
        return window_ends(sequences, partial(last_deleted_sequence, store.state), newest())

    slots = catalogue.plan(records, ends)
    return CatalogueUpdate(slots, removed) if slots or removed else None


class ManifestApplier:
    """Keeps a replica's cloud catalogue up to date as windows are sealed."""

    def __init__(self, log: OpenLog, catalogue: Catalogue) -> None:
        self._log: Final = log
        self._catalogue: Final = catalogue
        self._run_in_pool: Final = log.pool.run

    def plan(self, window: Window, items: Sequence[Item]) -> CatalogueUpdate | None:
        """Return the cloud catalogue changes in ``items``, a newly sealed log window's index.

        Return None if there are none or the log is not replicated. Runs on a pool thread.
        """
        if not self._log.replica.is_replica:
            return None
        return plan_catalogue_update(
            self._log.store, self._catalogue, self._log.windows.all, window, items
        )

    async def apply(self, update: CatalogueUpdate) -> None:
        """Store the catalogue changes."""
        for batch in split_into_transactions(update.slots):
            await self._log.committer.execute(partial(self._catalogue.apply, batch))
        for keys in batched(update.removed_keys, PARTS_PER_TRANSACTION, strict=False):
            await self._remove_parts(keys)

    async def _remove_parts(self, keys: Sequence[bytes]) -> None:
        if not (parts := await self._run_in_pool(partial(self._catalogue.stored_manifests, keys))):
            return
        removed = {manifest.key for manifest in parts.values()}
        for manifest in parts.values():
            for span in manifest.partitions:
                topic_id, partition = span.partition_id
                if self._log.engine.topics.may_have_compacted(topic_id) and await self._run_in_pool(
                    partial(self._has_other_segments, removed, span.slot, topic_id, partition)
                ):
                    # Compaction can empty a segment that follows live ones.
                    continue
                # The leader removes only unreadable data, so advance the log start offset past it.
                self._log.engine.retention.skip_cloud_ranges(manifest.spans(topic_id, partition))
            await asyncio.sleep(0)
        await self._log.checkpointer.save_start_offsets()
        await self._log.committer.execute(partial(self._catalogue.remove_parts, keys))

    def _has_other_segments(
        self, removed: Collection[str], slot: int, topic_id: int, partition: int
    ) -> bool:
        """Return whether a partition is in any segment whose key is not in ``removed``."""
        return any(
            found.key not in removed for found in self._catalogue.ranges(slot, topic_id, partition)
        )
