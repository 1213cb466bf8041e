"""Discover partition leaders, so that publishes avoid a forwarding hop.

Discovery runs in the background and never delays a publish. A leader is used only after it has
confirmed its cluster id, because behind a proxy its advertised address may be unreachable or belong
to another cluster.

It starts after a client's first few publishes. Any node accepts any message, so the configured URLs
stay in use behind a TLS proxy or with a path prefix. With TLS, a leader's certificate must cover
its advertised address or the host name in the client's URL.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import msgspec

from sprawl.client import bounds
from sprawl.client.address import Address
from sprawl.client.http import Connection, Request, Response
from sprawl.client.pool import Pool
from sprawl.client.routing import slot_of
from sprawl.errors import ConnectionFailed, SprawlError


class _Member(msgspec.Struct, frozen=True):
    node_id: str
    address: str
    http_port: int
    url: str = ""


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


_CLUSTER_DECODER: Final = msgspec.json.Decoder(_Cluster)
_SLOTS_DECODER: Final = msgspec.json.Decoder(_Slots)
GET_CLUSTER: Final = Request("GET", "/v1/cluster")


class _LeaderPool(Pool):
    """A pool that verifies the cluster id on every new connection."""

    is_discovered = True

    def __init__(self, address: Address, cluster_id: str) -> None:
        super().__init__(address)
        self.cluster_id = cluster_id

    async def open(self) -> Connection:
        """Open a connection and verify that the node belongs to the expected cluster."""
        connection = await super().open()
        try:
            async with asyncio.timeout(bounds.CONNECT_TIMEOUT_S):
                check_cluster_id(self, await connection.send(GET_CLUSTER))
        except BaseException as error:
            connection.close()
            if isinstance(error, TimeoutError):
                raise ConnectionFailed(
                    f"{self.address.url} did not report its cluster id"
                ) from None
            raise
        return connection


def check_cluster_id(pool: Pool, response: Response) -> None:
    """Raise ``ConnectionFailed`` unless a response to ``GET_CLUSTER`` is from the pool's cluster."""
    try:
        cluster_id = _CLUSTER_DECODER.decode(response.body).cluster_id
    except msgspec.DecodeError:
        raise ConnectionFailed(f"{pool.address.url} did not report its cluster id") from None
    if cluster_id != pool.cluster_id:
        raise ConnectionFailed(f"{pool.address.url} belongs to a different cluster")


class Leaders:
    """A cache of slot leaders, refreshed in the background while the client publishes.

    Args:
        ask: Sends a request to any configured node.
        address: Returns the address of the preferred node.
        on_request: Called with the pool of a leader for each request to it.
    """

    def __init__(
        self,
        ask: Callable[[Request], Awaitable[Response]],
        address: Callable[[], Address],
        on_request: Callable[[Pool], None] | None = None,
    ) -> None:
        self._request = ask
        self._on_request = on_request
        self._configured_address = address
        # Pools are never evicted, because a request may still be using one.
        self._pools: dict[tuple[Address, str], Pool] = {}
        self._by_slot: list[Pool | None] = []
        self._slot_table_epoch = 0
        self._calls_count = 0
        self._refresh_at_s = 0.0
        self._refresh_task: asyncio.Task[None] | None = None

    @property
    def are_known(self) -> bool:
        """Whether publishes are being routed by the slot table."""
        return bool(self._by_slot)

    def pool(self, topic: str, partition: int) -> Pool | None:
        """Return the pool of the partition's leader, or None if the leader is unknown."""
        self._calls_count += 1
        if self._calls_count > bounds.LEADERS_CALLS_MIN and self._refresh_task is None:
            loop = asyncio.get_running_loop()
            if loop.time() >= self._refresh_at_s:
                self._refresh_task = loop.create_task(self._refresh(), name="leaders of a client")
        return self.cached_pool(topic, partition)

    def cached_pool(self, topic: str, partition: int) -> Pool | None:
        """Look up a leader like ``pool``, but without a refresh. Any thread may call this."""
        by_slot = self._by_slot
        return by_slot[slot_of(topic, partition)] if by_slot else None

    def leave(self) -> None:
        """Clear the cache after a leader has failed, and schedule an early refresh."""
        self._clear()
        # Failover has usually completed by then.
        soon_s = asyncio.get_running_loop().time() + bounds.LEADERS_LOST_S
        self._refresh_at_s = min(self._refresh_at_s, soon_s)

    def close(self) -> None:
        """Stop refreshing and close every connection."""
        if self._refresh_task is not None:
            self._refresh_task.cancel()
        for pool in self._pools.values():
            pool.close()

    def _clear(self) -> None:
        self._by_slot, self._slot_table_epoch = [], 0

    async def _refresh(self) -> None:
        self._refresh_at_s = asyncio.get_running_loop().time() + bounds.LEADERS_AGE_S_MAX
        try:
            await self._fetch_leaders()
        except SprawlError, msgspec.DecodeError:
            # Publishing still works, because any node forwards to the leader.
            self._clear()
        finally:
            self._refresh_task = None

    async def _fetch_leaders(self) -> None:
        configured = self._configured_address()
        if configured.prefix:
            # Do not bypass a reverse proxy.
            return
        cluster = _CLUSTER_DECODER.decode((await self._request(GET_CLUSTER)).body)
        if any(m.url.startswith("https:") != bool(configured.tls) for m in cluster.members):
            # Do not bypass a proxy that terminates or adds TLS.
            self._clear()
            return
        if len(cluster.members) == 1:
            self._clear()
        if len(cluster.members) == 1 or cluster.epoch == self._slot_table_epoch:
            return
        slots = _SLOTS_DECODER.decode((await self._request(Request("GET", "/v1/slots"))).body)
        leading = {row.leader for row in slots.slots}
        pools = {
            member.node_id: await self._connect(member, configured, cluster.cluster_id)
            for member in cluster.members
            if member.node_id in leading
        }
        self._by_slot = [
            None if row.leader is None else pools.get(row.leader)
            for row in slots.slots
            for _ in range(row.start, row.end)
        ]
        # Retry unreachable leaders on the next refresh.
        self._slot_table_epoch = 0 if None in pools.values() else slots.epoch

    async def _connect(self, member: _Member, configured: Address, cluster_id: str) -> Pool | None:
        """Return a member's pool, or None if it is unreachable or in another cluster."""
        for address in _addresses_of(member, configured):
            pool = self._pools.setdefault((address, cluster_id), _LeaderPool(address, cluster_id))
            pool.on_request = self._on_request
            try:
                pool.give_back(await pool.lend())
            except SprawlError as error:
                if error.code != "tls_failed":
                    break
            else:
                return pool
        return None


def _addresses_of(member: _Member, configured: Address) -> list[Address]:
    """Return the ways to reach a member with the configured scheme and credentials."""
    address = configured.at(member.address, member.http_port)
    # Nodes often share one certificate for the name that clients are configured with.
    return [address, replace(address, server_name=configured.host)] if address.tls else [address]
