"""Apply replicated ``$sys.manifest`` records to the local cloud catalogue.

Records are applied when their window is sealed, so they are known to be committed. They produce the
same state records as on the leader, with local log positions. Records that were already applied are
skipped. See docs/design/cloud.md.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from sprawl.limits import STATES_PUT_MAX
from sprawl.log.catalogue.segments import (
    Catalogue,
    CatalogueUpdate,
    Place,
    manifest_records,
    removed_pieces,
    revision_states,
    unapplied_states,
    window_ends,
)
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.index.checkpoint import cut_sequence
from sprawl.log.index.retention_queries import ColdSpan
from sprawl.log.index.windows import Window, Windows, newest_in, newest_sequences
from sprawl.log.recovery.replica_status import ReplicaStatus
from sprawl.log.store.log_store import Item, LogStore
from sprawl.log.store.read_pool import Run

_SLOTS: Final = 2
_SNAPSHOT: Final = 4
# Offset of the section byte in an index key.
_SECTION_AT: Final = 8


def learn(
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
    values = [bytes(value) for key, value in items if key[_SECTION_AT] == _SNAPSHOT]
    records = [record for value in values for record in manifest_records(value)]
    removed = catalogue.removed(name for value in values for name in removed_pieces(value))

    def newest() -> Iterator[tuple[int, Mapping[int, int]]]:
        for window in windows:
            yield window.end_lsn, newest_sequences(store, window)
        own = (bytes(value) for key, value in items if key[_SECTION_AT] == _SLOTS)
        yield sealed.end_lsn, newest_in(own)

    def ends(places: Collection[Place]) -> dict[Place, int]:
        return window_ends(places, partial(cut_sequence, store), newest())

    states = unapplied_states(records, catalogue, ends)
    return CatalogueUpdate(states, removed) if states or removed else None


class ManifestApplier:
    """Keeps a replica's cloud catalogue up to date as windows are sealed."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        catalogue: Catalogue,
        maintenance: LogMaintenance,
        replica: ReplicaStatus,
        *,
        run: Run,
        skip_spans: Callable[[Sequence[ColdSpan]], None],
        is_sparse: Callable[[int], bool],
    ) -> None:
        self._store = store
        self._windows = windows
        self._catalogue = catalogue
        self._maintenance = maintenance
        self._replica = replica
        self._run = run
        self._skip_spans = skip_spans
        self._is_sparse = is_sparse

    def plan(self, window: Window, items: Sequence[Item]) -> CatalogueUpdate | None:
        """Return the cloud catalogue changes in ``items``, a newly sealed log window's index.

        Return None if there are none or the log is not replicated. Runs on a pool thread.
        """
        if not self._replica.is_replica:
            return None
        return learn(self._store, self._catalogue, self._windows.all, window, items)

    async def apply(self, update: CatalogueUpdate) -> None:
        """Persist the catalogue changes, then apply them to the in-memory catalogue."""
        for manifest in update.removed.values():
            for topic_id, partition, slot, *_ in manifest.partitions:
                if self._is_sparse(topic_id) and await self._run(
                    partial(self._has_other_segments, update, slot, topic_id, partition)
                ):
                    # Compaction can empty a segment that follows live ones.
                    continue
                # The leader removes only unreadable data, so advance the log start offset past it.
                self._skip_spans(manifest.spans(topic_id, partition))
            await asyncio.sleep(0)
        await self._maintenance.save_start_offsets()
        if revised := await self._run(partial(revision_states, update.states)):
            await self._maintenance.put_states(revised)
        # Manifest keys sort before coverage keys, so a stored coverage implies its manifests.
        names = sorted(update.states.keys() - revised.keys())
        for at in range(0, len(names), STATES_PUT_MAX):
            batch = names[at : at + STATES_PUT_MAX]
            await self._maintenance.put_states({name: update.states[name] for name in batch})
        await self._maintenance.put_states({}, list(update.removed))
        await self._run(partial(self._catalogue.learn, update))

    def _has_other_segments(
        self, update: CatalogueUpdate, slot: int, topic_id: int, partition: int
    ) -> bool:
        """Return whether a partition is in any segment that ``update`` does not remove."""
        removed = {manifest.key for manifest in update.removed.values()}
        return any(
            found.key not in removed for found in self._catalogue.ranges(slot, topic_id, partition)
        )
