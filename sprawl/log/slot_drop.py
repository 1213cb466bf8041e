"""Drop slots from a running node's log, when they move away or a snapshot replaces them.

One transaction commits a drop: it stores the floors and deletes the slots' state records. The
indexes and deduplication checkpoints are filtered afterwards, and recovery finishes that after a
crash. Maintenance is suspended meanwhile, because the engine no longer agrees with the old indexes.
``cleanup.reclaim`` frees the space later.

Readers go through the index, so only index rebuilds, the scrubber and uploads have to know about
dead entries. A slot that returns puts its old messages into new windows, so append times ascend
within a partition, but not from one window to the next.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from sprawl._native import Replicas
from sprawl.common.model import Slots, slots_of
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import DISK_FULL_RETRY_S, STATES_PUT_MAX
from sprawl.log.catalogue.manifest_records import WATERMARK_STATE
from sprawl.log.catalogue.segments import dropped_slots_state
from sprawl.log.checkpoint.dropped_partitions import dropped_partitions_state, removal_transactions
from sprawl.log.checkpoint.kinds import BROADCAST_KINDS
from sprawl.log.checkpoint.records import (
    sequence_states,
    start_offset_states,
    subscription_states,
    topic_states,
)
from sprawl.log.checkpoint.slot_ends import SLOT_END_STATE
from sprawl.log.checkpoint.transactions import slot_prefix
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.compaction.compactor import Compactor
from sprawl.log.compaction.horizons import horizon_changes, load_horizons
from sprawl.log.index.floors import (
    DROPPING_STATE,
    dead_bytes_key,
    filter_index,
    floor_states,
    load_floors,
)
from sprawl.log.index.windows import INTERNAL_ID_MAX, IndexCorrupted
from sprawl.log.open_log import OpenLog
from sprawl.log.pruning import Pruning
from sprawl.log.seal.sealer import WindowSealer
from sprawl.log.store.state_store import StateChanges, StateStore

_log: Final = logging.getLogger("sprawl.log")


class SlotDropper:
    """Drops slots from a disk tier, one call at a time. Call ``use`` first."""

    def __init__(
        self,
        log: OpenLog,
        sealer: WindowSealer,
        maintenance: LogMaintenance,
        compactor: Compactor,
        pruning: Pruning,
    ) -> None:
        self._log: Final = log
        self._sealer: Final = sealer
        self._maintenance: Final = maintenance
        self._compactor: Final = compactor
        self._pruning: Final = pruning
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    def use(self, replicas: Replicas, on_changed: Callable[[], None]) -> None:
        """Attach the replication state. ``on_changed`` must end the engine's tick soon."""
        self._replicas = replicas
        self._request_tick_end = on_changed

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
            self._drop_slots(sorted(slots), states or {}, is_allowed), name="log.drop_slots"
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.shield(task)

    async def _drop_slots(
        self, slots: Sequence[int], states: Mapping[bytes, bytes], is_allowed: Callable[[], bool]
    ) -> None:
        log, bitmap = self._log, slots_of(slots)
        async with (
            self._compactor.suspended_for_slot_drop(bitmap),
            self._maintenance.suspended(),
            log.windows.entries_lock,
        ):
            if not is_allowed():
                raise Unavailable("the slots are in use again", retry_after_s=1)
            self._replicas.prepare_drop(slots)
            self._request_tick_end()
            ends = self._slot_end_sequences(slots)
            floor_lsn = await self._sealer.seal_until_now(self.unblock_sealing)
            if self._slot_end_sequences(slots) != ends or not is_allowed():
                raise Unavailable("the slots are in use again", retry_after_s=1)
            partitions = set(self._replicas.drop_slots(slots))
            self._replicas.set_dropping(slots)
            self._request_tick_end()
            try:
                await self._commit_drop(
                    slots, partitions, {**states, **floor_states(slots, floor_lsn)}
                )
                removals = removal_transactions(log.store.state)
                while changes := await log.pool.run(partial(next, removals, None)):
                    await self._put_states(*changes)
                for window in await log.pool.run(lambda: [*log.windows.candidates_of_slots(slots)]):
                    if window.first_lsn < floor_lsn:
                        await self._remove_slots_from_index(window.first_lsn, bitmap)
                await self._put_states({}, [DROPPING_STATE])
                await self._forget_corruption(partitions, floor_lsn)
            except SprawlError as error:
                # Memory and disk disagree, which only recovery can resolve.
                log.on_failed(error)
                raise
            self._replicas.set_dropping([])

    def _slot_end_sequences(self, slots: Sequence[int] | None) -> dict[int, int]:
        return {one.slot: one.end for one in self._replicas.positions(slots)}

    def unblock_sealing(self) -> bool:
        """Re-append uncommitted entries, so that sealing needs no quorum. False if it must wait."""
        is_moved = self._replicas.unblock_sealing()
        self._request_tick_end()
        return is_moved

    async def _commit_drop(
        self, slots: Sequence[int], partitions: set[tuple[int, int]], floors: dict[bytes, bytes]
    ) -> None:
        """Checkpoint the slots' topics, then store ``floors`` and delete the slots' state."""
        log, run = self._log, self._log.pool.run
        # Wait for the queued writes, which may include state of these slots.
        await log.committer.execute(lambda: None)
        ids = [topic_id for topic_id, number in partitions if number == 0]
        for at in range(0, len(ids), STATES_PUT_MAX):
            records = log.engine.topics.states(ids[at : at + STATES_PUT_MAX])
            await self._put_states(topic_states(dict(records)))
        # The drop removes deletion records, so an older checkpoint would revive a purged topic.
        await log.checkpointer.delete_purged_topics()
        states, deletes = await run(partial(checkpoint_changes, log.store.state, slots, partitions))
        pruned, complete = self._pruning.forget_slots(slots_of(slots))
        deletes = [name for name in (*deletes, *complete) if name not in floors]
        if (catalogue := log.catalogue) is not None:
            states |= dropped_slots_state(slots)
        await self._put_states(states | pruned | floors, deletes)
        while catalogue is not None and await run(catalogue.has_dropped_slots):
            await self._write(catalogue.remove_dropped_slots)

    async def _remove_slots_from_index(self, first_lsn: int, slots: Slots) -> None:
        """Remove ``slots`` from the index of the window at ``first_lsn``."""
        log = self._log
        try:
            async with log.windows.rewriting:
                window = log.windows.containing(first_lsn)
                assert window is not None, "no window is deleted during a drop"
                if index := await log.pool.run(
                    partial(filter_index, log.store.index, window, slots)
                ):
                    await self._write(partial(index.write, log.store))
                    log.windows.replace(window, index.window)
        except IndexCorrupted as error:
            # A rebuilt index omits dead entries.
            _log.warning("rebuilding the index of window %d", error.window.first_lsn)
            # If this rebuild fails, recovery must not load the slots from a summary.
            await self._write(partial(log.store.index.delete_summary, first_lsn))
            await self._put_states({dead_bytes_key(first_lsn): b"1"})
            await log.index_repair.rebuild(error.window)

    async def _forget_corruption(self, partitions: set[tuple[int, int]], floor_lsn: int) -> None:
        floors = await self._log.pool.run(partial(load_floors, self._log.store.state))
        live = [floors.get(slot, 0) for slot, end in self._slot_end_sequences(None).items() if end]
        self._log.corruption.forget(partitions, min(live, default=floor_lsn))

    async def _put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        await self._write(partial(self._log.store.state.put, states, deletes))

    async def _write(self, transaction: Callable[[], None]) -> None:
        """Run ``transaction`` as a committer task, waiting while the queue is full."""
        while True:
            try:
                return await self._log.committer.execute(transaction)
            except Unavailable:
                await asyncio.sleep(DISK_FULL_RETRY_S)


def checkpoint_changes(
    store: StateStore, slots: Collection[int], partitions: Collection[tuple[int, int]]
) -> StateChanges:
    """Return the writes and deletes that remove ``slots`` and their ``partitions``. Blocks.

    Topics and broadcast metadata are kept.
    """
    internal = [(topic_id, slot) for topic_id in range(1, INTERNAL_ID_MAX + 1) for slot in slots]
    horizons = {key: value for key, value in load_horizons(store).items() if key in partitions}
    deletes = [
        *start_offset_states((*partition, 0) for partition in (*internal, *partitions)),
        *sequence_states((slot, 0, 0) for slot in slots),
        *horizon_changes(horizons, {})[1],
        *(name for slot in slots for name in _keys_of_slot(store, slot)),
    ]
    return dropped_partitions_state(partitions), deletes


def _keys_of_slot(store: StateStore, slot: int) -> Iterator[bytes]:
    number = slot.to_bytes(2, "big")
    yield WATERMARK_STATE + number
    yield from store.names(SLOT_END_STATE + number)
    yield from store.names(slot_prefix(slot))
    (prefix,) = subscription_states({b"/" + number: b""})
    yield from (
        name for name in store.names(prefix) if not name.startswith(BROADCAST_KINDS, len(prefix))
    )
