"""Query partitions wherever they are stored, with one request per leader."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import structs

from sprawl._native import Engine, RemoteReads
from sprawl.cluster.reads.local import LocalPartitions, ReadPage
from sprawl.cluster.reads.messages import (
    STALE,
    STORAGE_TIMEOUT_S,
    TARGETS_MAX,
    CountCommitted,
    Describe,
    Key,
    Read,
    Result,
    Search,
    Target,
)
from sprawl.errors import ConnectionFailed, SprawlError
from sprawl.rpc.leaders import no_leader_error
from sprawl.rpc.request import PeerRequest

if TYPE_CHECKING:
    from sprawl.cluster.links import Links

Routes = dict[str | None, list[Target]]
"""Targets by the node that serves them. The key None has those that no node can serve."""

_RETRY_DELAYS_S: Final = (0, 0.02, 0.08, 0.3, 0.6)


class PartitionOffsets(NamedTuple):
    """The first readable offset, the last stable offset, the log end and the offset at a time."""

    earliest: int
    last_stable: int
    end: int
    at_time: int


class Partitions:
    """The state of any partition. Without ``links``, only local replicas are used."""

    def __init__(self, engine: Engine, node_id: str, read_page: ReadPage | None = None) -> None:
        self.native: Final = RemoteReads(engine)
        self.local: Final = LocalPartitions(self.native, read_page)
        self.node_id: Final = node_id
        self.search_local: Callable[[Search], Awaitable[bytes]] | None = None
        """Serves a search. The broker sets it and defines the response."""
        self.links: Links | None = None
        """Set once this node has a cluster."""

    async def offsets(self, keys: Iterable[Key], at_ns: int = 0) -> dict[Key, PartitionOffsets]:
        """Return the leaders' offsets, and make them known to the readers that are opened next.

        ``at_time`` is the first offset appended at or after ``at_ns``, or the high watermark.
        Raises Unavailable if a partition is unknown or has no reachable leader for a second.
        """
        missing = [Target(key, at_ns=at_ns) for key in keys]
        found: dict[Key, PartitionOffsets] = {}

        async def ask(node_id: str | None, targets: list[Target]) -> None:
            for target, result in zip(targets, await self.read(node_id, targets), strict=True):
                if result is not None:
                    it = result.offsets
                    found[target.key] = PartitionOffsets(
                        it.earliest, it.last_stable, it.end, result.at_time
                    )
                    if node_id != self.node_id:
                        self.native.apply(target.key, it)

        for delay_s in _RETRY_DELAYS_S:
            await asyncio.sleep(delay_s)
            await asyncio.gather(*(ask(*route) for route in self.route(missing).items()))
            if not (missing := [target for target in missing if target.key not in found]):
                return found
        raise no_leader_error(
            f"partition {missing[0].key[1]} has no reachable leader at the moment"
        )

    async def describe(
        self, keys: Iterable[Key], *, with_ttls: bool = False
    ) -> dict[Key, dict[str, object]]:
        """Return each partition's ``PartitionInfo`` from its leader, or else from a follower.

        The dict is empty if the partition is too new to have records. A partition without a
        reachable replica is omitted, and one without a current replica has the entry ``STALE``.
        ``with_ttls`` adds ``has_ttls``, which is costly to compute.
        """
        found: dict[Key, dict[str, object]] = {}
        stale: dict[Key, dict[str, object]] = {}

        def new_request(targets: list[Target]) -> Describe:
            return Describe(targets, with_ttls, marks_stale=True)

        async def ask(node_id: str | None, targets: list[Target]) -> None:
            if node_id == self.node_id:
                infos = self.local.describe(new_request(targets))
            else:
                infos = await self._request(node_id, targets, new_request)
            for target, info in zip(targets, infos, strict=True):
                if info is not None:
                    (stale if STALE in info else found).setdefault(target.key, info)

        routes = self.route(map(Target, keys))
        await asyncio.gather(*(ask(*route) for route in routes.items()))
        fallback: Routes = defaultdict(list)
        for asked, targets in routes.items():
            for target in (target for target in targets if target.key not in found):
                is_local = self.native.handle(target.key) is not None
                replicas = {self.node_id} if is_local else set(self.native.replicas(target.slot))
                for node_id in replicas - {asked}:
                    fallback[node_id].append(target)
        await asyncio.gather(*(ask(*route) for route in fallback.items()))
        return stale | found

    async def count_committed(
        self, starts: Iterable[tuple[Key, int]]
    ) -> dict[tuple[Key, int], int]:
        """Estimate the committed messages from each offset on.

        A partition without a reachable leader is omitted.
        """
        found: dict[tuple[Key, int], int] = {}

        async def ask(node_id: str | None, targets: list[Target]) -> None:
            if node_id == self.node_id:
                counts = self.local.count_committed(targets)
            else:
                counts = await self._request(node_id, targets, CountCommitted)
            for target, count in zip(targets, counts, strict=True):
                if count is not None:
                    found[target.key, target.offset] = count

        routes = self.route(Target(key, offset=offset) for key, offset in starts)
        await asyncio.gather(*(ask(*route) for route in routes.items()))
        return found

    async def search(self, node_id: str, request: Search) -> bytes:
        """Run a search on a node and return its response. Raises SprawlError."""
        if node_id != self.node_id:
            return await self._send(node_id, request)
        assert self.search_local is not None, "the edge starts before the cluster"
        return await self.search_local(request)

    def route(self, targets: Iterable[Target]) -> Routes:
        """Group targets by leader and fill in their slots.

        A follower stands in for a leader to which this node has no direct link.
        """
        routes: Routes = defaultdict(list)
        for target in targets:
            slot, node_id = self.native.route(target.key) or (0, None)
            if node_id is not None and node_id != self.node_id and not self._is_linked(node_id):
                node_id = next(filter(self._is_linked, self.native.replicas(slot)), None)
            routes[node_id].append(structs.replace(target, slot=slot))
        return routes

    async def read(
        self, node_id: str | None, targets: list[Target], *, watch_s: float = 0
    ) -> list[Result | None]:
        """Read routed targets from a node. The result is None for each one that failed.

        The node then reports their changes for ``watch_s`` seconds.
        """
        if node_id == self.node_id:
            return await self.local.read(targets)
        needs_storage = any(target.records or target.at_ns for target in targets)
        timeout_s = STORAGE_TIMEOUT_S if needs_storage else 0
        return await self._request(
            node_id, targets, lambda some: Read(some, watch_s > 0, watch_s), timeout_s
        )

    async def _request[T](
        self,
        node_id: str | None,
        targets: Sequence[Target],
        new_request: Callable[[list[Target]], PeerRequest[list[T | None]]],
        timeout_s: float = 0,
    ) -> list[T | None]:
        results: list[T | None] = []
        while some := list(targets[len(results) : len(results) + TARGETS_MAX]):
            try:
                request = new_request(some)
                found = request.decode_result(await self._send(node_id, request, timeout_s))
            except SprawlError:
                break
            if len(found) != len(some):
                break
            results += found
        return results + [None] * (len(targets) - len(results))

    def _send(
        self, node_id: str | None, request: PeerRequest[Any], timeout_s: float = 0
    ) -> Awaitable[bytes]:
        if node_id is None or self.links is None:
            raise ConnectionFailed("there is no link to the partition's leader")
        return self.links.rpc.send(node_id, request, timeout_s)

    def _is_linked(self, node_id: str) -> bool:
        return self.links is not None and node_id in self.links.node_ids
