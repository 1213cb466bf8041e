"""The checks of slot leadership and durability that coordinators and participants share."""

from collections.abc import Container
from typing import Final

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.follower_commits import FollowerCommits
from sprawl.broker.node_view import NodeView
from sprawl.broker.peers import Peers
from sprawl.errors import Unavailable


class ServedSlots:
    """This node as the leader of slots whose inherited entries are all committed and loaded."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        loaded: Container[int],
        disk_waits: DiskWaits,
        peers: Peers | None,
    ) -> None:
        self.engine: Final = engine
        self.view: Final = view
        self.disk_waits: Final = disk_waits
        self.follower_commits: Final = FollowerCommits(engine, disk_waits)
        self._loaded: Final = loaded
        self._peers: Final = peers

    def __contains__(self, slot: int) -> bool:
        return slot in self._loaded and self.leader_of(slot)[0] == self.view.node_id

    def is_loading(self) -> bool:
        """Return True if this node leads a slot whose records it has not loaded yet."""
        led = self.view.cluster.slots_by_leader().get(self.view.node_id, ())
        return any(slot not in self._loaded for slot in led)

    def leader_of(self, slot: int) -> tuple[str | None, int]:
        """Return the node id of a slot's leader, if it has one, and the slot's epoch."""
        cluster = self.view.cluster
        if cluster.table is None:
            return self.view.node_id, cluster.first_epoch
        return cluster.table.leader_id(slot), cluster.table.epoch(slot)

    def followers_of(self, slot: int) -> set[str]:
        """Return the node ids of a slot's other replicas."""
        if (table := self.view.cluster.table) is None:
            return set()
        members = table.members
        return {members[index] for index in table.replicas(slot)} - {self.view.node_id}

    def require(self, slot: int) -> None:
        """Raise Unavailable unless this node serves the slot and is in a quorum."""
        if slot not in self:
            raise not_leader_error(slot)
        if self._peers is not None and (reason := self._peers.missing_quorum) is not None:
            raise Unavailable(reason, code="no_quorum", retry_after_s=1)

    async def confirm(self, slot: int, since_s: float) -> None:
        """Like ``require``, but also detect any failover before monotonic time ``since_s``."""
        if self._peers is not None and not await self._peers.confirm_leadership(since_s):
            raise not_leader_error(slot)
        self.require(slot)


def not_leader_error(slot: int) -> Unavailable:
    """Return the error that sends an idempotent request to the slot's current leader."""
    return Unavailable(f"this node does not serve slot {slot}", code="no_leader", retry_after_s=1)
