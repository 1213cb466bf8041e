"""The log's interface to batches that version 0.1.0 pruned: indexed here, but stored on peers.

``sprawl.upgrade.pruning`` implements it. Nothing is pruned any more, so for a log that was created
by a later version every operation is trivial, except ``fetch_batches``: a backup also calls it for
corrupt batches.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from sprawl.common.model import Slots
from sprawl.common.native_types import ReadRequest
from sprawl.log.index.slot_entries import Batch, Envelopes
from sprawl.log.index.windows import Window
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage
from sprawl.log.store.state_store import StateChanges


class PruningStats(NamedTuple):
    """The fields of the same names in ``DiskStats``."""

    shed_bytes: int
    lacking_slots: int
    borrowed_bytes: int


class Pruning(Protocol):
    """Tracks, fetches and restores pruned batches. A fetch raises Unavailable if it must wait."""

    @property
    def slots(self) -> Slots:
        """A bitmap of the slots that may have pruned batches."""

    def stats(self) -> PruningStats:
        """Return the current statistics."""

    def is_pruned(self, window: Window) -> bool:
        """Return True if bytes were pruned from a window, so that its index cannot be rebuilt."""

    async def refill(self, window: Window, slots: Slots) -> None:
        """Restore a window's live batches of ``slots``. Hold ``Windows.entries_lock``.

        Raises Unavailable, or LogDamaged if the window is corrupt.
        """

    async def refilling_peers(self) -> list[str]:
        """List the reachable peers that have yet to restore pruned batches. Raises Unavailable."""

    def forget_window(self, window: Window) -> None:
        """Stop tracking a window that was refilled and then cleaned."""

    def forget_slots(self, slots: Slots) -> StateChanges:
        """Stop tracking dropped slots. Return the state records to write and to delete."""

    async def fetch_parts(
        self, request: ReadRequest, parts: UnverifiedPage
    ) -> UnverifiedPage | CloudReadRequest:
        """Complete a consumer's page from peers, or locate its first batch in the bucket."""

    async def fetch_entries(self, slot: int, first: int, end: int) -> Envelopes | None:
        """Fetch a slot's sequences ``[first, end)`` for a follower. Return None if they are gone."""

    async def fetch_batches(self, batches: Sequence[Batch]) -> Mapping[int, bytes]:
        """Fetch the live ``batches`` that any peer has, by their local log position."""
