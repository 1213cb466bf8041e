"""Which node leads a topic's partition, so that publishes go straight there.

In: the slot table and the members, as the cluster tells them. Out: the connections to a leader, or None: then any node takes
the request and passes it on. Invariants: no publish waits for any of this; a leader is used only once it was reached at the address
that the cluster knows, and has said that it belongs to the same cluster: behind a proxy that address may be nobody's, or another's.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from sprawl.client import bounds
from sprawl.client.address import Address, parse
from sprawl.client.http import Connection, Request, Response
from sprawl.client.pool import Pool
from sprawl.client.routing import slot_of
from sprawl.errors import ConnectionFailed, SprawlError


class _Member(msgspec.Struct, frozen=True):
    node_id: str
    address: str
    http_port: int


class _Cluster(msgspec.Struct, frozen=True):
    cluster_id: str
    epoch: int
    members: list[_Member]


class _Row(msgspec.Struct, frozen=True):
    start: int
    end: int
    leader: str | None


class _Slots(msgspec.Struct, frozen=True):
    epoch: int
    slots: list[_Row]


_CLUSTER: Final = msgspec.json.Decoder(_Cluster)
_SLOTS: Final = msgspec.json.Decoder(_Slots)
_WHO: Final = Request("GET", "/v1/cluster")


class _LeaderPool(Pool):
    """Connections to a node of one cluster: at its address may be another one by the time that one is opened."""

    is_discovered = True

    def __init__(self, address: Address, cluster_id: str) -> None:
        super().__init__(address)
        self._cluster_id: Final = cluster_id

    async def open(self) -> Connection:
        """As ever, and asks first who is there."""
        connection = await super().open()
        try:
            async with asyncio.timeout(bounds.CONNECT_TIMEOUT_S):
                answer = await connection.send(_WHO)
            if _CLUSTER.decode(answer.body).cluster_id == self._cluster_id:
                return connection
            why = "is in another cluster now"
        except (TimeoutError, msgspec.DecodeError):
            why = "does not say which cluster it is in"
        except BaseException:
            connection.close()
            raise
        connection.close()
        raise ConnectionFailed(f"{self.address.url} {why}")


class Leaders:
    """The leaders that a client knows; they are asked for in the background while it publishes.

    ``ask`` gives the answer of any node, ``address`` that of the one that is asked first.
    """

    def __init__(
        self, ask: Callable[[Request], Awaitable[Response]], address: Callable[[], Address]
    ) -> None:
        self._ask = ask
        self._address = address
        # Kept as long as the client: somebody may be using one.
        self._pools: dict[tuple[Address, str], Pool] = {}
        self._by_slot: list[Pool | None] = []
        self._epoch = 0
        self._calls_count = 0
        self._renew_at_s = 0.0
        self._renewing: asyncio.Task[None] | None = None

    def pool(self, topic: str, partition: int) -> Pool | None:
        """The connections to its leader, when that is known."""
        self._calls_count += 1
        if self._calls_count > bounds.LEADERS_CALLS_MIN and self._renewing is None:
            loop = asyncio.get_running_loop()
            if loop.time() >= self._renew_at_s:
                self._renewing = loop.create_task(self._renew(), name="leaders of a client")
        return self._by_slot[slot_of(topic, partition)] if self._by_slot else None

    def leave(self) -> None:
        """One was not reached, or not able: any node is asked until the cluster has told again who leads."""
        self._forget()
        # By then another one leads, as a rule.
        soon_s = asyncio.get_running_loop().time() + bounds.LEADERS_LOST_S
        self._renew_at_s = min(self._renew_at_s, soon_s)

    def close(self) -> None:
        """Closes every connection."""
        if self._renewing is not None:
            self._renewing.cancel()
        for pool in self._pools.values():
            pool.close()

    def _forget(self) -> None:
        self._by_slot, self._epoch = [], 0

    async def _renew(self) -> None:
        self._renew_at_s = asyncio.get_running_loop().time() + bounds.LEADERS_AGE_S_MAX
        try:
            await self._look()
        except (SprawlError, msgspec.DecodeError):
            # Publishes go on without it: whoever is asked passes them on.
            self._forget()
        finally:
            self._renewing = None

    async def _look(self) -> None:
        given = self._address()
        if given.tls is not None or given.prefix:
            # What stands before the nodes is there for a reason.
            return
        cluster = _CLUSTER.decode((await self._ask(_WHO)).body)
        if len(cluster.members) == 1:
            self._forget()
        if len(cluster.members) == 1 or cluster.epoch == self._epoch:
            return
        slots = _SLOTS.decode((await self._ask(Request("GET", "/v1/slots"))).body)
        leading = {row.leader for row in slots.slots}
        pools = {
            member.node_id: await self._reached(member, cluster.cluster_id)
            for member in cluster.members
            if member.node_id in leading
        }
        self._by_slot = [
            None if row.leader is None else pools.get(row.leader)
            for row in slots.slots
            for _ in range(row.start, row.end)
        ]
        # Who was not there is looked for again.
        self._epoch = 0 if None in pools.values() else slots.epoch

    async def _reached(self, member: _Member, cluster_id: str) -> Pool | None:
        """The connections to a member; None when it is not there, or somebody else is."""
        host = f"[{member.address}]" if ":" in member.address else member.address
        address = parse(f"http://{host}:{member.http_port}")
        pool = self._pools.setdefault((address, cluster_id), _LeaderPool(address, cluster_id))
        try:
            pool.give_back(await pool.lend())
        except SprawlError:
            return None
        return pool
