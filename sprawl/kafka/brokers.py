"""Present cluster members as Kafka brokers."""

import asyncio
import time
from typing import Final, NamedTuple

from sprawl.broker.local_broker import LocalBroker
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.settings.kafka_listeners import KafkaListener

_POLL_INTERVAL_S: Final = 0.25
_ADDRESS_TTL_S: Final = 30


class Broker(NamedTuple):
    """A node and the address that it advertises on one listener. ``rack`` is its zone."""

    id: int
    host: str
    port: int
    node_id: str
    rack: str | None = None


class Brokers:
    """The brokers as the clients of one listener see them.

    The other members' addresses for the listener of the same name come from their load reports.
    """

    def __init__(self, node: LocalBroker, listener: KafkaListener) -> None:
        self._node: Final = node
        self.listener: Final = listener
        # By node id. The address is empty if the member lacks the listener.
        self._addresses: Final = {node.view.node_id: listener.advertised}
        self._live: list[Broker] = []
        # The view from which ``_live`` was built, or None if an address may have changed since.
        self._live_view: ClusterView | None = None
        self._boot_counts: Final[dict[str, int]] = {}
        self._polled_s = float("-inf")
        self._lock: Final = asyncio.Lock()

    @property
    def local(self) -> Broker:
        """This node."""
        return self._broker(self._node.view.node_id, self._node.view.settings.zone)

    def id_of(self, node_id: str) -> int:
        """Return the broker id of a member."""
        return self._node.view.cluster.broker_id(node_id)

    @property
    def is_stale(self) -> bool:
        """Whether a member has joined or restarted since the last poll, or the addresses are old."""
        others = self._live_peers()
        is_current = all(self._boot_counts.get(one.node_id) == one.boot_count for one in others)
        due_s = self._polled_s + (_ADDRESS_TTL_S if is_current else _POLL_INTERVAL_S)
        return bool(others) and time.monotonic() >= due_s

    async def refresh(self) -> None:
        """Poll the members if their addresses are stale."""
        async with self._lock:
            if self._node.peers is None or not self.is_stale:
                return
            others = self._live_peers()
            loads = await self._node.peers.loads()
            self._polled_s = time.monotonic()
            for member in others:
                if (load := loads.get(name := member.node_id)) is not None:
                    addresses = {"": load.kafka_address, **load.kafka_listeners}
                    self._addresses[name] = addresses.get(self.listener.name, "")
                    self._boot_counts[name] = member.boot_count
            self._live_view = None

    def live(self) -> list[Broker]:
        """Return the brokers that are not known to be down."""
        if self._live_view is not (cluster := self._node.view.cluster):
            peers = (one for one in self._live_peers() if self._addresses.get(one.node_id))
            brokers = (self.local, *(self._broker(one.node_id, one.zone) for one in peers))
            self._live, self._live_view = sorted(brokers), cluster
        return self._live

    def leader_of_slot(self, slot: int) -> Broker | None:
        """Return a slot's leader, or None if it has none that Kafka clients can reach."""
        cluster = self._node.view.cluster
        leader = cluster.leader_id if cluster.table is None else cluster.table.leader_id(slot)
        return next((broker for broker in self.live() if broker.node_id == leader), None)

    def _broker(self, node_id: str, zone: str) -> Broker:
        host, _, port = self._addresses[node_id].rpartition(":")
        return Broker(self.id_of(node_id), host.strip("[]"), int(port), node_id, zone or None)

    def _live_peers(self) -> list[MemberView]:
        view = self._node.view
        peers = (member for member in view.cluster.members if member.node_id != view.node_id)
        return [member for member in peers if member.liveness in {"alive", "suspect"}]
