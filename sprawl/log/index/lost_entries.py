"""The state records of entries that no node has intact."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct, msgpack

from sprawl._native import SlotSnapshots, decode_envelopes
from sprawl.log.index.floors import load_floors
from sprawl.log.stats import CorruptRange
from sprawl.log.store.log_store import LogStore, counter, counter_of

_LOST_STATE: Final = b"lost"
_SEAL_STATE: Final = b"seal"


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


def load_losses(store: LogStore) -> list[Loss]:
    """Return the recorded losses in log order. Raises LogDamaged."""
    value = store.state_get(_LOST_STATE)
    return [] if value is None else msgpack.decode(value, type=list[Loss])


def loss_state(losses: Iterable[Loss]) -> dict[bytes, bytes]:
    """Encode all losses as a state record."""
    return {_LOST_STATE: msgpack.encode(sorted(losses, key=lambda loss: loss.lsn))}


def seal_state(end_lsn: int) -> dict[bytes, bytes]:
    """Make recovery seal a replica's log up to ``end_lsn``, because it cannot replay a loss."""
    return {_SEAL_STATE: counter(end_lsn)}


def forced_seal_lsn(store: LogStore) -> int:
    """Return the position that ``seal_state`` recorded, or 0."""
    value = store.state_get(_SEAL_STATE)
    return 0 if value is None else counter_of(_SEAL_STATE, value)


@contextmanager
def skipping_lost_offsets(log: SlotSnapshots, store: LogStore, tail: bytes) -> Iterator[None]:
    """Make partitions resume after their unindexed losses, around the replay of ``tail``."""
    losses = [one for one in load_losses(store) if one.topic_id and not one.is_indexed]
    floors = load_floors(store) if losses else {}
    losses = [one for one in losses if one.lsn >= floors.get(one.slot, 0)]
    # A partition cannot skip offsets behind an uncommitted batch, and a replay hides an earlier
    # skip from readers until a later batch commits.
    written = {(one[5], one[3]) for one in decode_envelopes(tail)[0]} if losses else set()
    for one in losses:
        if (one.topic_id, one.partition) in written:
            log.resume_partition(one.topic_id, one.partition, one.end)
    yield
    for one in losses:
        log.resume_partition(one.topic_id, one.partition, one.end)
