"""The cluster operations that handlers use. ``sprawl.node`` supplies the implementations."""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from sprawl.cluster.balance import MoveRecord
from sprawl.cluster.load import Load, Reports

if TYPE_CHECKING:
    from sprawl.cluster.membership.components import Components


class Peers(Protocol):
    """Queries and administrative operations that involve other nodes."""

    async def confirm_leadership(self, since_s: float) -> bool:
        """Apply all failovers before monotonic time ``since_s``. Return False without a quorum."""

    @property
    def missing_quorum(self) -> str | None:
        """The reason this node lacks a write quorum, or None if it has one."""

    @property
    def join_error(self) -> str:
        """The reason this node cannot join a cluster or reach its members. Empty if unknown."""

    async def topics(self) -> tuple[int, Sequence[str]]:
        """Return the cluster's topic count and up to ``TOPIC_NAMES_LISTED_MAX`` topic names."""

    async def spread_leaders(self, slots: Sequence[int], unused: Collection[int]) -> None:
        """Even out the leaders of a topic's ``slots`` by moving ``unused`` ones. Best effort."""

    async def override_leaders(self, leaders: Mapping[int, str]) -> None:
        """Commit the preferred leaders of slots. Raises Unavailable or Timeout."""

    async def propagate_metadata(self, *, includes_followers: bool = False) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes.

        If one node leads every slot, this waits only with ``includes_followers``.
        """

    async def evict_memory(self) -> None:
        """Make all other nodes evict their memory tiers.

        Raises Unavailable if one is unreachable.
        """

    async def loads(self) -> Mapping[str, Load]:
        """Return each member's current load by node id, omitting members that time out."""

    def reports(self) -> Reports:
        """Return the members' most recent load reports without contacting them."""

    def caught_up_followers(self) -> Mapping[str, int]:
        """Return the native peer number of each follower that keeps up with this node."""

    def follower_lags(self) -> Mapping[str, int]:
        """Return the number of this node's log entries that each connected follower lacks."""

    def certificate_expiries_s(self) -> Mapping[str, int]:
        """Return the Unix time at which this node's ``server`` and ``peer`` certificates expire."""

    def joined(self) -> Components | None:
        """Return the cluster's components, or None on a standalone node. Raises Unavailable."""

    async def finalize_upgrade(self, *, is_dry: bool) -> bool:
        """Raise every member to this version's feature level. Return whether one was below it.

        Raises Conflict if a member is older or draining, and Unavailable if one does not respond.
        """

    async def leader_moves(self) -> Sequence[MoveRecord]:
        """Return the recent leader moves of load balancing, newest first."""
