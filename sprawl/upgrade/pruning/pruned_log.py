"""Implement the log's ``Pruning`` interface, and serve the peers that are still refilling."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final

from sprawl._native import Engine
from sprawl.common.model import Absence, Slots
from sprawl.common.native_types import ReadRequest
from sprawl.errors import Unavailable
from sprawl.log.index.slot_entries import Batch, Envelopes
from sprawl.log.index.windows import Window
from sprawl.log.pruning import PruningStats
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage
from sprawl.log.store.state_store import StateChanges
from sprawl.log.tier import DiskTier
from sprawl.upgrade.pruning.state import PrunedWindows

if TYPE_CHECKING:
    from sprawl.cluster.slot_copies import BatchIds, SlotCopies
    from sprawl.upgrade.pruning.refill import Refiller
    from sprawl.upgrade.pruning.remote_fetch import RemoteFetcher


class PrunedLog:
    """The pruned batches of one disk tier. The node sets ``copies`` once it is in a cluster.

    The fetch and refill modules load only when this log or a peer needs a pruned batch. An empty
    ``windows`` does not rule that out: dropping a slot deletes the state of a refilled window,
    although the batches that were lost or uploaded are still absent from it.
    """

    def __init__(self, disk: DiskTier, engine: Engine) -> None:
        self.copies: SlotCopies | None = None
        self.windows: Final = PrunedWindows(disk.store)
        self.fetched_bytes = 0
        self._disk: Final = disk
        self._engine: Final = engine

    @cached_property
    def fetcher(self) -> RemoteFetcher:
        """The client and server of remote fetches."""
        from sprawl.upgrade.pruning.remote_fetch import RemoteFetcher

        return RemoteFetcher(self._disk, self._engine, lambda: self.copies, self._count_fetched)

    @cached_property
    def _refiller(self) -> Refiller:
        from sprawl.upgrade.pruning.refill import Refiller

        return Refiller(self._disk, self.windows, self.fetcher, self._engine.storage.tail_lsn)

    @property
    def slots(self) -> Slots:
        """A bitmap of the slots that may have pruned batches."""
        return self.windows.slots

    @property
    def lacking(self) -> Slots:
        """A bitmap of the stored slots that are not fully refilled."""
        return self.slots & self._stored_slots() if self.windows else 0

    def stats(self) -> PruningStats:
        """Return the current statistics."""
        return PruningStats(self.windows.shed_bytes, self.lacking.bit_count(), self.fetched_bytes)

    def is_pruned(self, window: Window) -> bool:
        """Return True if bytes were removed from a window, not just marked for removal."""
        return self.windows.of(window).shed_bytes > 0

    async def refill(self, window: Window, slots: Slots) -> None:
        """Restore a window's live batches of ``slots``. Hold ``Windows.entries_lock``."""
        if self.windows:
            await self._refiller.refill(window, slots)

    async def refill_stored_slots(self) -> None:
        """Refill each window once. A later call retries failures."""
        if self.windows:
            await self._refiller.round(self._stored_slots)

    async def refilling_peers(self) -> list[str]:
        """List the reachable peers that have yet to restore pruned batches. Raises Unavailable."""
        if self.copies is None:
            return []
        assigned = self.copies.peer_slots()
        statuses = await self.copies.fetch_statuses(name for name in assigned if assigned[name])
        return sorted(
            name
            for name, status in statuses.items()
            if int.from_bytes(status.pruned, "little") & assigned[name]
        )

    def forget_window(self, window: Window) -> None:
        """Stop tracking a window that was refilled and then cleaned."""
        self.windows.forget(lambda first_lsn: first_lsn == window.first_lsn)

    def forget_slots(self, slots: Slots) -> StateChanges:
        """Stop tracking dropped slots. Return the state records to write and to delete."""
        return self.windows.remove_slots(slots)

    async def fetch_parts(
        self, want: ReadRequest, parts: UnverifiedPage
    ) -> UnverifiedPage | CloudReadRequest:
        """Complete a consumer's page from peers, or locate its first batch in the bucket."""
        return await self.fetcher.fetch_parts(want, parts)

    async def fetch_entries(self, slot: int, first: int, end: int) -> Envelopes | None:
        """Fetch a slot's sequences ``[first, end)`` for a follower. Return None if they are gone."""
        return await self.fetcher.fetch_entries(slot, first, end)

    async def fetch_batches(self, batches: Sequence[Batch]) -> Mapping[int, bytes]:
        """Fetch the live ``batches`` that any peer has, by their local log position."""
        fetched = await self.fetcher.fetch(batches)
        if fetched.pending:
            raise Unavailable(f"cannot fetch missing messages: {fetched.why}", retry_after_s=1)
        return fetched.found

    async def serve_batches(self, asked: BatchIds) -> Sequence[bytes | Absence]:
        """Read batches for a peer that pruned them."""
        return await self.fetcher.serve_batches(asked)

    async def serve_entries(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        """Read a slot's sequences ``[first, end)`` for a leader that pruned them."""
        return await self.fetcher.serve_entries(slot, first, end)

    def _stored_slots(self) -> Slots:
        return 0 if self.copies is None else self.copies.stored()

    def _count_fetched(self, size_bytes: int) -> None:
        self.fetched_bytes += size_bytes
