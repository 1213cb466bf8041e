"""Work out which slots may lose acknowledged messages if some members are permanently lost."""

from collections.abc import Collection
from typing import NamedTuple

from sprawl.cluster.control import ClusterState


class DataLoss(NamedTuple):
    """The slots that a forced removal puts at risk.

    ``truncated`` slots continue from a replica that may lack their latest entries. ``emptied``
    slots have no replica left.
    """

    truncated: frozenset[int] = frozenset()
    emptied: frozenset[int] = frozenset()

    @property
    def slots(self) -> frozenset[int]:
        return self.truncated | self.emptied

    def describe(self) -> str:
        """Return the consequences as text, or "" if nothing can be lost."""
        parts = []
        if self.truncated:
            parts.append(
                f"{len(self.truncated)} slots continue from a surviving replica, and lose any "
                "messages, acks and configuration changes that it had not received"
            )
        if self.emptied:
            parts.append(
                f"{len(self.emptied)} slots have no surviving replica, and lose all their "
                "messages and consumer progress"
            )
        return "; ".join(parts)


def assess_loss(state: ClusterState, lost: Collection[str]) -> DataLoss:
    """Return the slots in which only the ``lost`` members may have an acknowledged entry."""
    if state.table is None:
        return DataLoss()
    names = state.table.members
    truncated: set[int] = set()
    emptied: set[int] = set()
    for (_, _, replicas, in_sync), slots in state.table.groups():
        survivors = [at for at, index in enumerate(replicas) if names[index] not in lost]
        if not survivors:
            emptied.update(slots)
        elif len(survivors) == 1 and len(replicas) > 1:
            # Every commit needs both of two replicas, but only two of three.
            is_complete = len(replicas) == 2 and in_sync >> survivors[0] & 1
            truncated.update(() if is_complete else slots)
    return DataLoss(frozenset(truncated), frozenset(emptied))
