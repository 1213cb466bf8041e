"""The state records of corrupt log ranges, and of the entries that no node has intact."""

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct, msgpack

from sprawl._native import SlotSnapshots, decode_envelopes
from sprawl.errors import LogDamaged
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.index.floors import load_floors
from sprawl.log.store.state_store import StateStore, encode_counter
from sprawl.util.decoding import prepared

DELETED_CORRUPT_STATE: Final = b"flawed"
"""State key: a corrupt but live batch was deleted with its window. Other nodes may have it."""

CORRUPTION_STATE: Final = b"damaged"
"""State key: the end positions of known corrupt ranges, each with a count of 1."""

_POSITION_AND_COUNT: Final = struct.Struct("<QQ")
_LOST_STATE: Final = b"lost"
_FORCED_SEAL_STATE: Final = b"seal"


class Loss(Struct, array_like=True, frozen=True):
    """The corrupt log range ``[lsn, end_lsn)``.

    Attributes:
        topic_id: With ``partition``, ``first`` and ``end``, the offsets that it held; 0 if unknown.
        is_indexed: The window's index lists the batch, which reserves its offsets.
        header: The start of an unindexed entry, by which peers recognize their corrupt copy.
    """

    lsn: int
    end_lsn: int
    slot: int = 0
    topic_id: int = 0
    partition: int = 0
    first: int = 0
    end: int = 0
    is_indexed: bool = False
    header: bytes = b""

    @property
    def offsets(self) -> CorruptRange:
        """The lost offsets."""
        why = "no replica has an intact copy"
        return CorruptRange(self.topic_id, self.partition, self.first, self.end, why)


def load_losses(store: StateStore) -> list[Loss]:
    """Return the recorded losses in log order. Raises LogDamaged."""
    value = store.get(_LOST_STATE)
    return [] if value is None else msgpack.decode(value, type=prepared(list[Loss]))


def unidentified_loss_end_lsn(store: StateStore) -> int:
    """Return the end of the last lost range whose contents are unknown, or 0. Raises LogDamaged."""
    losses = (one for one in load_losses(store) if not (one.is_indexed or one.header))
    return max((one.end_lsn for one in losses), default=0)


def loss_state(losses: Iterable[Loss]) -> dict[bytes, bytes]:
    """Encode all losses as a state record."""
    return {_LOST_STATE: msgpack.encode(sorted(losses, key=lambda loss: loss.lsn))}


def forced_seal_state(end_lsn: int) -> dict[bytes, bytes]:
    """Make recovery seal a replica's log up to ``end_lsn``, because it cannot replay a loss."""
    return {_FORCED_SEAL_STATE: encode_counter(end_lsn)}


def forced_seal_lsn(store: StateStore) -> int:
    """Return the position that ``forced_seal_state`` recorded, or 0."""
    return store.get_counter(_FORCED_SEAL_STATE)


@contextmanager
def skipping_lost_offsets(log: SlotSnapshots, store: StateStore, tail: bytes) -> Iterator[None]:
    """Make partitions resume after their unindexed losses, around the replay of ``tail``."""
    losses = [one for one in load_losses(store) if one.topic_id and not one.is_indexed]
    floors = load_floors(store) if losses else {}
    losses = [one for one in losses if one.lsn >= floors.get(one.slot, 0)]
    # A partition cannot skip offsets behind an uncommitted batch, and a replay hides an earlier
    # skip from readers until a later batch commits.
    written = (
        {(one.topic_id, one.partition) for one in decode_envelopes(tail)[0]} if losses else set()
    )
    for one in losses:
        if (one.topic_id, one.partition) in written:
            log.resume_partition(one.topic_id, one.partition, one.end)
    yield
    for one in losses:
        log.resume_partition(one.topic_id, one.partition, one.end)


def known_corruption(store: StateStore, lsns: Iterable[int]) -> tuple[int, ...]:
    """Return the stored end positions of corrupt ranges, merged with ``lsns``.

    Once a corrupt batch is no longer indexed, only this list prevents the reuse of its offsets.
    """
    known = (lsn for lsn, _ in load_position_counts(store, CORRUPTION_STATE))
    return tuple(dict.fromkeys([*known, *lsns]))


def corruption_state(lsns: Iterable[int]) -> dict[bytes, bytes]:
    """Encode the end positions of corrupt ranges as a state record."""
    return {CORRUPTION_STATE: encode_position_counts((lsn, 1) for lsn in lsns)}


def load_position_counts(store: StateStore, name: bytes) -> Iterator[tuple[int, int]]:
    """Yield the (position, count) pairs in the state record ``name``. Raises LogDamaged."""
    value = store.get(name) or b""
    if len(value) % _POSITION_AND_COUNT.size:
        raise LogDamaged(f"state {name.decode()} of the log is not a list of positions")
    yield from _POSITION_AND_COUNT.iter_unpack(value)


def encode_position_counts(counted: Iterable[tuple[int, int]]) -> bytes:
    """Encode (position, count) pairs as a state value."""
    return b"".join(_POSITION_AND_COUNT.pack(*one) for one in counted)
