"""Track which slots version 0.1.0 pruned from each window.

A slot stays marked until all its batches are restored, or until it is dropped. The index lists every
batch, pruned or not. Functions that take a store block, so call them on pool threads.
"""

import struct
from collections.abc import Callable, Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from sprawl.common.model import Slots, slot_bits
from sprawl.errors import LogDamaged
from sprawl.limits import SLOTS_COUNT
from sprawl.log.index.builder import PRUNED_STATE, prune_state_key
from sprawl.log.index.slot_entries import Batch
from sprawl.log.index.windows import Window
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Pruned
from sprawl.log.store.state_store import StateChanges

_VERSION: Final = 1
_BITS_BYTES: Final = SLOTS_COUNT // 8
_STATE_STRUCT: Final = struct.Struct(f"<B?6xQ{_BITS_BYTES}s")


class PruneState(NamedTuple):
    """The pruning state of a window: the ``slots`` that may be incomplete, and the bytes removed.

    ``is_settled`` is True if no batches of those slots remain.
    """

    slots: Slots = 0
    shed_bytes: int = 0
    is_settled: bool = True


class PrunedWindows:
    """Tracks which slots were removed from each sealed log window because peers retain them.

    Loading raises LogDamaged for a malformed record.
    """

    def __init__(self, store: LogStore) -> None:
        self._states: Final = {
            int.from_bytes(name[len(PRUNED_STATE) :], "big"): _decode_state(value)
            for name, value in store.state.items(PRUNED_STATE)
        }

    def __bool__(self) -> bool:
        return bool(self._states)

    def of(self, window: Window) -> PruneState:
        """Return the slots and byte count pruned from a log window, which are zero by default."""
        return self._states.get(window.first_lsn, PruneState())

    @property
    def slots(self) -> Slots:
        """A bitmap of the slots whose batches may have been pruned from any log window."""
        return reduce(or_, (state.slots for state in self._states.values()), 0)

    @property
    def shed_bytes(self) -> int:
        """The total number of pruned bytes."""
        return sum(state.shed_bytes for state in self._states.values())

    def put(self, window: Window, state: PruneState) -> None:
        """Update a window's state in memory. Persist it with ``prune_state_record``."""
        self._states[window.first_lsn] = state

    def remove_slots(self, slots: Slots) -> StateChanges:
        """Stop tracking dropped slots. Return the state records to write and to delete."""
        deletes = self.forget(lambda first_lsn: not self._states[first_lsn].slots & ~slots)
        for first_lsn, state in self._states.items():
            self._states[first_lsn] = state._replace(slots=state.slots & ~slots)
        states = {prune_state_key(lsn): _encode_state(state) for lsn, state in self._states.items()}
        return states, deletes

    def forget(self, is_gone: Callable[[int], bool]) -> list[bytes]:
        """Drop the windows whose first position satisfies ``is_gone``. Return their state keys."""
        gone = list(filter(is_gone, self._states))
        for first_lsn in gone:
            del self._states[first_lsn]
        return list(map(prune_state_key, gone))


def prune_state_record(window: Window, state: PruneState) -> dict[bytes, bytes]:
    """Encode a window's pruning state as a state record."""
    return {prune_state_key(window.first_lsn): _encode_state(state)}


def _encode_state(state: PruneState) -> bytes:
    return _STATE_STRUCT.pack(_VERSION, state.is_settled, state.shed_bytes, slot_bits(state.slots))


def _decode_state(value: bytes) -> PruneState:
    if len(value) != _STATE_STRUCT.size or value[0] != _VERSION:
        raise LogDamaged(
            f"a state {PRUNED_STATE.decode()} of the log is malformed, expected version {_VERSION}"
        )
    _, is_settled, shed_bytes, bits = _STATE_STRUCT.unpack(value)
    return PruneState(int.from_bytes(bits, "little"), shed_bytes, is_settled)


def filter_pruned(store: LogStore, batches: Sequence[Batch]) -> list[Batch]:
    """Return the batches whose bytes have been pruned from this log."""
    parts = store.payloads.read_ranges([(batch.lsn, 1) for batch in batches])
    return [one for one, part in zip(batches, parts, strict=True) if isinstance(part, Pruned)]
