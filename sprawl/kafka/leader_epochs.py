"""The leader epochs that Kafka clients see.

``native/core/src/edge/kafka/epochs.rs`` has the same definition for Fetch, ListOffsets and Metadata.

An undelete in place of a younger topic lowers the epoch. Metadata therefore reports -1 until that
topic is purged.
"""

from typing import Final

from sprawl.system.clock import SECOND_NS

_ORIGIN_S: Final = 1_704_067_200  # 2024-01-01
_EPOCH_MAX: Final = 2**31 - 1
# The epochs of a topic that was created after July 2024 are above this. Kafka's count from 0.
_FOREIGN_EPOCH_MAX: Final = 2**24


def leader_epoch(created_ns: int, slot_epoch: int) -> int:
    """Return the leader epoch of a partition whose topic was created at ``created_ns``.

    A recreated topic has a higher epoch than its predecessor, so consumers validate their positions.
    """
    return min(max(created_ns // SECOND_NS - _ORIGIN_S, 0) + slot_epoch, _EPOCH_MAX)


def is_foreign_epoch(epoch: int, current_epoch: int) -> bool:
    """Return True if no topic of this cluster can have had ``epoch``.

    Offsets that were copied from Kafka have such epochs, and some clients commit 0 in place of -1.
    """
    return epoch == 0 or 0 < epoch <= _FOREIGN_EPOCH_MAX < current_epoch
