"""Present cluster members as Kafka brokers."""

import asyncio
import re
import time
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from sprawl.broker.local_broker import LocalBroker
from sprawl.cluster.view import MemberView

_POLL_INTERVAL_S: Final = 0.25
_ADDRESS_TTL_S: Final = 30
_NUMERIC_ID: Final = re.compile(r"0|[1-9][0-9]{0,8}")


class Broker(NamedTuple):
    """A node and the address that it advertises to Kafka clients."""

    id: int
    host: str
    port: int
    node_id: str
    rack: str | None = None


def broker_id(node_id: str) -> int:
    """Return a numeric node id as it is, and a hash of any other. Every node gets the same result."""
    if _NUMERIC_ID.fullmatch(node_id):
        return int(node_id)
    # The Java client derives the ids of coordinator connections from the upper half of the range.
    return xxh3_64_intdigest(node_id.encode()) % 1_000_000_000


def _broker(node_id: str, address: str) -> Broker:
    host, _, port = address.rpartition(":")
    return Broker(broker_id(node_id), host.strip("[]"), int(port), node_id)


class Brokers:
    """Learns the Kafka addresses of the other members from their load reports."""

    def __init__(self, node: LocalBroker, address: str) -> None:
        self._node: Final = node
        self.local: Final = _broker(node.view.node_id, address)
        # None stands for a member without a Kafka port.
        self._brokers_by_node_id: Final[dict[str, Broker | None]] = {self.local.node_id: self.local}
        self._boot_counts: Final[dict[str, int]] = {}
        self._polled_s = float("-inf")
        self._lock: Final = asyncio.Lock()

    def id_of(self, node_id: str) -> int:
        """Return the broker id of a member."""
        return broker_id(node_id)

    async def refresh(self) -> None:
        """Poll the members if one has joined or restarted, or the addresses are old."""
        async with self._lock:
            others = [one for one in self._live_members() if one.node_id != self.local.node_id]
            is_current = all(self._boot_counts.get(one.node_id) == one.boot_count for one in others)
            due_s = self._polled_s + (_ADDRESS_TTL_S if is_current else _POLL_INTERVAL_S)
            if not others or self._node.peers is None or time.monotonic() < due_s:
                return
            loads = await self._node.peers.loads()
            self._polled_s = time.monotonic()
            for member in others:
                if (load := loads.get(name := member.node_id)) is not None:
                    address = load.kafka_address
                    self._brokers_by_node_id[name] = _broker(name, address) if address else None
                    self._boot_counts[name] = member.boot_count

    def live(self) -> list[Broker]:
        """Return the brokers that are not known to be down."""
        names = {self.local.node_id, *(member.node_id for member in self._live_members())}
        return sorted(filter(None, map(self._brokers_by_node_id.get, names)))

    def leader_of_slot(self, slot: int) -> Broker | None:
        """Return a slot's leader, or None if it has none that Kafka clients can reach."""
        cluster = self._node.view.cluster
        leader = cluster.leader_id if cluster.table is None else cluster.table.leader_id(slot)
        return next((broker for broker in self.live() if broker.node_id == leader), None)

    def _live_members(self) -> list[MemberView]:
        members = self._node.view.cluster.members
        return [member for member in members if member.liveness in {"alive", "suspect"}]
