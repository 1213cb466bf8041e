"""Admits members as storage nodes. It runs on the coordinator.

A node durably marks its log as replicated before it enters the placement.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import ChangePlacement
from sprawl.cluster.replication.replicator import Replicator
from sprawl.common.model import short_id


def applicants(state: ClusterState, available: Collection[str]) -> list[str]:
    """Return the ``available`` peers that are not in the placement and may enter it."""
    placed = {node.node_id for node in state.placement}
    return [
        name
        for name, member in sorted(state.members.items())
        if name in available and member.state == "active"
        if name not in placed and name not in state.decommissioned
    ]


def admit(state: ClusterState, node_ids: Collection[str]) -> ChangePlacement:
    """Return the command that adds nodes, provided that they have not restarted since ``state``."""
    return ChangePlacement(tuple((name, state.members[name].boot_count) for name in node_ids))


class Admission:
    """Invites connected members, and adds those that accept to the placement.

    Args:
        invite: Asks a peer to become a replica. Returns "" if it did, its reason if it cannot, or
            None if it did not respond.
        replication_error: Returns why the local log cannot be replicated, or "".
        become_replica: Durably marks the local log as replicated.
        warn: Logs a subject's problem once, given the subject, the problem and its cause.
    """

    def __init__(
        self,
        replicator: Replicator,
        *,
        invite: Callable[[str], Awaitable[str | None]],
        replication_error: Callable[[], Awaitable[str]],
        become_replica: Callable[[], Awaitable[None]],
        warn: Callable[[str, str, str], None],
    ) -> None:
        self._replicator: Final = replicator
        self._invite: Final = invite
        self._replication_error: Final = replication_error
        self._become_replica: Final = become_replica
        self._warn: Final = warn

    async def step(self, state: ClusterState) -> set[str]:
        """Run one round of invitations, and return the nodes that cannot store this log."""
        context = self._replicator.context
        peers = applicants(state, context.connected.keys() - context.stalled - context.dead)
        if not peers or not self._replicator.may_admit:
            return set()
        if why := await self._replication_error():
            self._warn("", "All slots stay on this node alone", why)
            return set()
        responses = dict(zip(peers, await asyncio.gather(*map(self._invite, peers)), strict=True))
        rejected = {name: reason for name, reason in responses.items() if reason}
        for name, reason in rejected.items():
            self._warn(name, f"Node {short_id(name)} cannot hold slots", reason)
        if accepted := [name for name, reason in responses.items() if reason == ""]:
            await self._become_replica()
            self._replicator.proposals.submit(admit(state, accepted))
        return set(rejected)
