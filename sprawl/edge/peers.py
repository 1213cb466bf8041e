"""What answers need of the other nodes beyond what is known without waiting.

In: nothing. Out: ``Peers`` and ``Upgrade``, implemented by the composition root.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from sprawl.cluster.balance import Plan
from sprawl.cluster.load import Load


class Peers(Protocol):
    """The cluster, as somebody who asks it."""

    @property
    def missing_quorum(self) -> str | None:
        """Why this node refuses publishes for want of others; None while it does not."""

    @property
    def obstacle(self) -> str:
        """Why this node has no cluster yet, or whom its cluster misses, as far as that is known; else empty."""

    async def topics(self) -> tuple[int, Sequence[str]]:
        """How many topics the cluster has, and names of them, up to ``topic_names_listed_max``."""

    async def let_go(self) -> None:
        """Has memory of all other nodes let go of what it has now; raises Unavailable where one does not answer."""

    async def loads(self) -> Mapping[str, Load]:
        """What each member has to do now, by its id; without those that do not answer soon."""

    async def remove(self, node_id: str, *, is_forced: bool = False) -> None:
        """Takes a member out for good; raises NotFound, Conflict, and Unavailable without a quorum.

        With ``is_forced`` the other one of two voters, which is lost: then this node goes on alone.
        """

    async def drain(self, node_id: str) -> None:
        """Has others lead what a member leads, until it starts again; raises as ``remove`` does."""

    async def finish_upgrade(self) -> bool:
        """Has more than three holders keep three copies from now on; whether it had to be done. Raises Conflict."""

    def rebalance(self, *, is_dry: bool) -> Plan:
        """As the home: which slots would get another leader, and why; without ``is_dry`` they do."""


class Upgrade(Protocol):
    """Has subscriptions lie in the slots of their names, which ends the way back to earlier versions; asked of the home."""

    async def begin_if_unused(self) -> bool:
        """Where there is none yet, and all members can; whether a request for one may belong to another node now."""

    async def finish(self) -> bool:
        """Whatever there is; whether it had to be done, which lasts with the next mark. Raises Conflict, Unavailable."""
