"""Adapt the disk tier to the interface that the cloud tier uploads from."""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from sprawl.common.model import slots_of
from sprawl.errors import LogDamaged
from sprawl.log.cleanup.reclaim import dead_ranges
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.recovery.lost_entries import CORRUPTION_STATE, DELETED_CORRUPT_STATE
from sprawl.log.store.payloads import Range
from sprawl.log.tier import DiskTier


class TieringSource:
    """Gives the cloud tier access to the local log that it uploads.

    ``verify_entry`` raises LogDamaged if the log entry passed to it is corrupt.
    """

    def __init__(self, tier: DiskTier, verify_entry: Callable[[bytes], object]) -> None:
        self._tier = tier
        self._verify_entry = verify_entry
        self.wait_until_synced: Final = tier.synced.wait
        self.put_states: Final = tier.committer.put_states
        self.run_transaction: Final = tier.committer.execute
        self.save_start_offsets: Final = tier.checkpointer.save_start_offsets
        self.release_to_cloud: Final = tier.maintenance.release_to_cloud
        self.evict_memory: Final = tier.evict_memory
        self.seal_until_now: Final = tier.sealer.seal_until_now
        self.range_from_entry_header: Final = tier.corruption.range_from_entry_header

    @property
    def is_replica(self) -> bool:
        """Whether other nodes also store this log."""
        return self._tier.replica.is_replica

    async def verify_index(self, window: Window) -> bool:
        """Return True if the window's index is intact. Otherwise rebuild it and return False."""
        try:
            await self._tier.pool.run(partial(self._tier.windows.verify_window_index, window))
        except IndexCorrupted:
            await self._tier.index_repair.rebuild(window)
            return False
        return True

    @asynccontextmanager
    async def with_pruned_batches(
        self, first_lsn: int, slots: Iterable[int]
    ) -> AsyncIterator[Sequence[Range]]:
        """Return a context in which the window at ``first_lsn`` has all batches of ``slots``.

        Entering it fetches pruned batches from peers, and raises Unavailable if that fails. Its
        value is the window's ranges that hold dropped slots.
        """
        tier = self._tier
        window = next((one for one in tier.windows.all if one.first_lsn == first_lsn), None)
        if window is None:
            yield ()
            return
        async with tier.windows.entries_lock:
            await tier.pruning.refill(window, slots_of(slots))
            async with tier.windows.rewriting:
                dead = await tier.pool.run(
                    partial(dead_ranges, tier.store.state, tier.windows, window)
                )
            yield dead

    async def has_corruption(self) -> bool:
        """Return True if corruption was ever found, so missing data may be lost, not expired."""
        names = (CORRUPTION_STATE, DELETED_CORRUPT_STATE)
        is_recorded = await self._tier.pool.run(lambda: any(map(self._tier.store.state.get, names)))
        return is_recorded or self._tier.corruption.count > 0

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Return the log entry whose batch starts at ``offset``, or b"" if it is gone or corrupt.

        Raise Unavailable if it may be in a part of the log that cannot be sealed yet.
        """
        read = partial(self._read_entry, topic_id, partition, offset)
        found = await self._tier.index_repair.run(read)
        if found is None:
            await self.seal_until_now()
            found = await self._tier.index_repair.run(read)
        return found or b""

    def _read_entry(self, topic_id: int, partition: int, offset: int) -> bytes | None:
        """Return the entry at ``offset``, b"" if unreadable, or None if no window reaches it."""
        batch = next(self._tier.windows.batches(topic_id, partition, offset), None)
        if batch is None:
            return None
        (data,) = self._tier.store.payloads.read_ranges([(batch.lsn, batch.length)])
        if batch.base != offset or not isinstance(data, bytes):
            return b""
        try:
            self._verify_entry(data)
        except LogDamaged:
            return b""
        return data
