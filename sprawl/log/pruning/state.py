"""What of its windows a log has shed, since three other nodes have it.

In: the states of the log, windows and their index. Out: of which slots a window may lack batches, which batches
these are, and the values that take the place of others. Invariants: a slot counts as shed before a byte of it goes,
and until the last one is back; the index names all batches, here or not. What takes a store blocks, and is for pool
threads. Source: docs/design/shedding.md.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from itertools import pairwise, takewhile
from operator import or_
from typing import Final, NamedTuple

from sprawl._native import entries_of_slots, reshape_log
from sprawl.errors import LogDamaged
from sprawl.limits import SHED_STEP_BYTES, SLOTS_COUNT
from sprawl.log.checkpoint import INTERNAL_ID_MAX
from sprawl.log.store import LogStore, Rewrite, Shed
from sprawl.log.windows import Window
from sprawl.model import Slots, slot_bits

_STATE: Final = b"shed:"
_VERSION: Final = 1
_BITS_BYTES: Final = SLOTS_COUNT // 8
_VALUE: Final = struct.Struct(f"<B?6xQ{_BITS_BYTES}s")
_SECTION: Final = struct.Struct(">QB")
_PARTITION_ORDER: Final = 1


class Batch(NamedTuple):
    """One batch that an index names: where it lies in this log, and what it is in all logs."""

    lsn: int
    length: int
    slot: int
    topic_id: int
    partition: int
    base: int
    records: int


class Lack(NamedTuple):
    """What one window lacks: ``slots`` of which it may, ``shed_bytes`` of its positions.

    It ``is_settled`` when nothing is left of these slots.
    """

    slots: Slots = 0
    shed_bytes: int = 0
    is_settled: bool = True


class Lacks:
    """What the windows of a log lack, by where they begin. Raises LogDamaged for a state that is none."""

    def __init__(self, store: LogStore) -> None:
        self._lacks: Final = {
            int.from_bytes(name[len(_STATE) :], "big"): _lack_of(value)
            for name, value in store.state_iter(_STATE)
        }

    def __bool__(self) -> bool:
        return bool(self._lacks)

    def has_shed(self, window: Window) -> bool:
        """Whether bytes of a window are shed; its state may name slots of which none is."""
        return self.of(window).shed_bytes > 0

    def of(self, window: Window) -> Lack:
        """What a window lacks."""
        return self._lacks.get(window.first_lsn, Lack())

    @property
    def slots(self) -> Slots:
        """Those of which any window may lack something."""
        return reduce(or_, (lack.slots for lack in self._lacks.values()), 0)

    @property
    def shed_bytes(self) -> int:
        """Positions of all windows that are shed."""
        return sum(lack.shed_bytes for lack in self._lacks.values())

    def put(self, window: Window, lack: Lack) -> None:
        """This counts from now on; ``lack_state`` makes it last."""
        self._lacks[window.first_lsn] = lack

    def forget(self, is_gone: Callable[[int], bool]) -> list[bytes]:
        """Forgets windows by where they begin; gives the names of their states."""
        gone = list(filter(is_gone, self._lacks))
        for first_lsn in gone:
            del self._lacks[first_lsn]
        return list(map(lack_name, gone))


def lack_state(window: Window, lack: Lack) -> dict[bytes, bytes]:
    """The state that says what a window lacks."""
    value = _VALUE.pack(_VERSION, lack.is_settled, lack.shed_bytes, slot_bits(lack.slots))
    return {lack_name(window.first_lsn): value}


def lack_name(first_lsn: int) -> bytes:
    """What that state is called for the window that begins there."""
    return _STATE + first_lsn.to_bytes(8, "big")


def _lack_of(value: bytes) -> Lack:
    if len(value) != _VALUE.size or value[0] != _VERSION:
        raise LogDamaged(f"a state {_STATE.decode()} of the log is not of version {_VERSION}")
    _, is_settled, shed_bytes, bits = _VALUE.unpack(value)
    return Lack(int.from_bytes(bits, "little"), shed_bytes, is_settled)


def batches_of(store: LogStore, window: Window, slots: Slots) -> list[Batch]:
    """The batches of clients that a window names of some slots, by position. Raises LogDamaged."""
    bits = slot_bits(slots)
    return sorted(
        Batch(window.first_lsn + lsn, length, slot, topic_id, *rest)
        for _, value in store.index_iter(_SECTION.pack(window.first_lsn, _PARTITION_ORDER))
        for lsn, length, slot, topic_id, *rest in entries_of_slots(value, bits)
        if topic_id > INTERNAL_ID_MAX
    )


def shed_among(store: LogStore, batches: Sequence[Batch]) -> list[Batch]:
    """Return the batches whose bytes have been pruned from this log."""
    parts = store.read_ranges([(batch.lsn, 1) for batch in batches])
    return [one for one, part in zip(batches, parts, strict=True) if isinstance(part, Shed)]


def steps_of(store: LogStore, window: Window) -> list[tuple[int, int]]:
    """Ranges that tile a window, each for one transaction; they begin between envelopes. Raises LogDamaged."""
    begins = [window.first_lsn]
    for piece in store.pieces(window.first_lsn, window.end_lsn):
        lsn = piece.first_lsn
        if lsn is not None and begins[-1] + SHED_STEP_BYTES <= lsn < window.end_lsn:
            begins.append(lsn)
    return list(pairwise((*begins, window.end_lsn)))


def plan_step(
    store: LogStore, step: tuple[int, int], shed: Slots, fills: Sequence[tuple[int, bytes]]
) -> tuple[Rewrite, int] | None:
    """What has a range lack the batches of some slots and have others again, and how many more positions are shed then.

    None where it is so already. Raises LogDamaged.
    """
    pieces = store.pieces(*step)
    values: Iterator[tuple[bytes, bytes]] = takewhile(
        lambda item: int.from_bytes(item[0], "big") < step[1], store.iter_pieces(step[0])
    )
    made = reshape_log(list(values), step, slot_bits(shed), fills)
    return made and (Rewrite(pieces[0].lsn, pieces[-1].end_lsn, made[0]), made[1])
