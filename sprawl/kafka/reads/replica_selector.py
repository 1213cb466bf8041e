"""Find the followers to which a leader may send a consumer that has a rack (KIP-392)."""

import asyncio
from typing import Final

from sprawl.broker.local_broker import LocalBroker
from sprawl.delivery.push.endpoint import Spawn
from sprawl.kafka.brokers import Brokers


class ReplicaSelector:
    """Lists candidates for the consumers of one listener. Native code picks one per partition."""

    def __init__(self, node: LocalBroker, brokers: Brokers, spawn: Spawn) -> None:
        self._node: Final = node
        self._brokers: Final = brokers
        self._spawn: Final = spawn
        self._refresh: asyncio.Task[None] | None = None

    def candidates(self, rack: str) -> list[tuple[int, int]]:
        """Return the peer number and broker id of each healthy node in a rack other than this one's."""
        view, peers = self._node.view, self._node.peers
        if peers is None or rack == view.settings.zone:
            return []
        eligible = {
            member.node_id
            for member in view.cluster.members
            if (member.zone, member.state, member.liveness) == (rack, "active", "alive")
        }
        if not eligible:
            return []
        if self._brokers.is_stale and (self._refresh is None or self._refresh.done()):
            # A Fetch does not wait for this, because an unresponsive peer would delay it.
            self._refresh = self._spawn("kafka.brokers", self._brokers.refresh())
        followers = peers.caught_up_followers()
        return [
            (followers[broker.node_id], broker.id)
            for broker in self._brokers.live()
            if broker.node_id in eligible and broker.node_id in followers
        ]
