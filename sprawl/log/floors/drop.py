"""Drop slots from a running node's log.

One transaction commits a drop: it stores the floors and deletes the slots' state records. The
indexes are filtered afterwards, and recovery finishes that after a crash. Maintenance is suspended
meanwhile, because the engine no longer agrees with the old indexes.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from sprawl._native import Replicas
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import DISK_FULL_RETRY_S, STATES_PUT_MAX
from sprawl.log.floors.checkpoints import checkpoint_changes
from sprawl.log.floors.interfaces import Disk
from sprawl.log.index.checkpoint import topic_states
from sprawl.log.index.floor_filter import filter_index
from sprawl.log.index.floors import DROPPING_STATE, dead_bytes_key, floor_states, load_floors
from sprawl.log.index.windows import IndexCorrupted
from sprawl.log.store.log_store import FORMAT
from sprawl.model import Slots, slots_of

_log: Final = logging.getLogger("sprawl.log")


class Engine(Protocol):
    """The engine operation that preserves the topics of dropped slots."""

    def topic_states(self, ids: Sequence[int]) -> Sequence[tuple[bytes, bytes]]:
        """Return the current ``$sys.topics`` records of the known topics among ``ids``."""


class SlotFloors:
    """Drops slots from a disk tier, one call at a time. Call ``use`` first."""

    def __init__(
        self, disk: Disk, engine: Engine, on_failed: Callable[[SprawlError], None]
    ) -> None:
        self._disk: Final = disk
        self._engine: Final = engine
        self._on_failed: Final = on_failed
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    def use(self, replicas: Replicas, on_changed: Callable[[], None]) -> None:
        """Attach the replication state. ``on_changed`` must end the engine's tick soon."""
        self._replicas = replicas
        self._on_changed = on_changed

    def cancel(self) -> None:
        """Abandon the drops in progress at shutdown."""
        for task in self._tasks:
            task.cancel()

    async def drop(
        self,
        slots: Collection[int],
        states: Mapping[bytes, bytes] | None = None,
        *,
        is_allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Durably remove all local data of ``slots``, and atomically write the records ``states``.

        ``is_allowed`` is checked just before anything is removed. Cancelling the caller does not
        stop the drop.

        Raises:
            Unavailable: This node leads or follows one of the slots, the drop is no longer allowed,
                or the log cannot be sealed now. Only uncommitted entries have been removed.
        """
        task = asyncio.create_task(
            self._drop(sorted(slots), states or {}, is_allowed), name="log.drop_slots"
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.shield(task)

    async def _drop(
        self, slots: Sequence[int], states: Mapping[bytes, bytes], is_allowed: Callable[[], bool]
    ) -> None:
        disk, bitmap = self._disk, slots_of(slots)
        async with (
            disk.compactor.forgetting(bitmap),
            disk.maintenance.suspended(),
            disk.windows.entries_lock,
        ):
            if not is_allowed():
                raise Unavailable("the slots are in use again", retry_after_s=1)
            self._replicas.prepare_drop(slots)
            self._on_changed()
            ends = self._ends(slots)
            floor_lsn = await disk.sealer.seal_until_now(self.unblock_sealing)
            if self._ends(slots) != ends or not is_allowed():
                raise Unavailable("the slots are in use again", retry_after_s=1)
            partitions = set(self._replicas.drop_slots(slots))
            self._replicas.set_dropping(slots)
            self._on_changed()
            try:
                await self._commit(slots, partitions, {**states, **floor_states(slots, floor_lsn)})
                for at, window in enumerate(disk.windows.all):
                    if window.first_lsn < floor_lsn:
                        await self._filter_window(at, bitmap)
                await self._put({}, [DROPPING_STATE])
                await self._forget_corruption(partitions, floor_lsn)
            except SprawlError as error:
                # Memory and disk disagree, which only recovery can resolve.
                self._on_failed(error)
                raise
            self._replicas.set_dropping([])

    def _ends(self, slots: Sequence[int] | None) -> dict[int, int]:
        return {slot: end for slot, _, _, end, *_ in self._replicas.positions(slots)}

    def unblock_sealing(self) -> bool:
        """Re-append uncommitted entries, so that sealing needs no quorum. False if it must wait."""
        is_moved = self._replicas.unblock_sealing()
        self._on_changed()
        return is_moved

    async def _commit(
        self, slots: Sequence[int], partitions: set[tuple[int, int]], floors: dict[bytes, bytes]
    ) -> None:
        """Checkpoint the slots' topics, then store ``floors`` and delete the slots' state."""
        disk, run = self._disk, self._disk.pool.run
        # This also waits for the queued writes, which may include state of these slots.
        await self._put(await run(partial(disk.store.raised_format, FORMAT)))
        ids = [topic_id for topic_id, number in partitions if number == 0]
        for at in range(0, len(ids), STATES_PUT_MAX):
            records = self._engine.topic_states(ids[at : at + STATES_PUT_MAX])
            await self._put(topic_states(dict(records)))
        # The drop removes deletion records, so an older checkpoint would revive a purged topic.
        await disk.maintenance.delete_purged_topics()
        states, deletes = await run(partial(checkpoint_changes, disk.store, slots, partitions))
        pruned, complete = disk.pruning.forget_slots(slots_of(slots))
        deletes = [name for name in (*deletes, *complete) if name not in floors]
        await self._put(states | pruned | floors, deletes)
        if disk.catalogue is not None:
            await run(disk.catalogue.reload)

    async def _filter_window(self, number: int, slots: Slots) -> None:
        """Remove ``slots`` from the index of the window at position ``number`` in the list."""
        disk = self._disk
        try:
            async with disk.windows.rewriting:
                window = disk.windows.all[number]
                if index := await disk.pool.run(partial(filter_index, disk.store, window, slots)):
                    await self._write(partial(index.write, disk.store))
                    disk.windows.replace(window, index.window)
        except IndexCorrupted as error:
            # A rebuilt index omits dead entries.
            _log.warning("rebuilding the index of window %d", error.window.first_lsn)
            await self._put({dead_bytes_key(error.window.first_lsn): b"1"})
            await disk.index_repair.rebuild(error.window)

    async def _forget_corruption(self, partitions: set[tuple[int, int]], floor_lsn: int) -> None:
        floors = await self._disk.pool.run(partial(load_floors, self._disk.store))
        live = [floors.get(slot, 0) for slot, end in self._ends(None).items() if end]
        self._disk.corruption.forget(partitions, min(live, default=floor_lsn))

    async def _put(self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()) -> None:
        store = self._disk.store
        await self._write(partial(store.put_commit, (), state=states, state_deletes=deletes))

    async def _write(self, transaction: Callable[[], None]) -> None:
        """Run ``transaction`` on the committer thread, waiting while its queue is full."""
        done = asyncio.Event()
        while not done.is_set():
            try:
                self._disk.committer.do(transaction, done.set)
                await done.wait()
            except Unavailable:
                await asyncio.sleep(DISK_FULL_RETRY_S)
