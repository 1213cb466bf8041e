"""Fetch pages and time lookups from other nodes for local readers."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from sprawl._native import Page, Reader
from sprawl.cluster.reads.messages import Key, Result, Target
from sprawl.cluster.reads.partitions import Partitions
from sprawl.cluster.reads.watermarks import Start, Watermarks
from sprawl.common.native_types import ReadRequest

_log: Final = logging.getLogger("sprawl.cluster")

# Keeps the responses that a peer has to queue within its link's buffer.
_REQUESTS_PER_PEER_MAX: Final = 8
_RETRY_DELAY_S: Final = 0.1


@dataclass(slots=True)
class _Fetch:
    """A request in flight, shared by the readers at the same position."""

    task: asyncio.Task[None]
    result: Result | None = None
    page: Page | None = None


class RemotePages:
    """Serves ``Reader.remote_wants``."""

    def __init__(
        self, partitions: Partitions, watermarks: Watermarks, start: Start, wake: Callable[[], None]
    ) -> None:
        self._partitions: Final = partitions
        self._watermarks: Final = watermarks
        self._start: Final = start
        self._wake: Final = wake
        self._in_flight: Final[dict[ReadRequest, _Fetch]] = {}
        self._semaphores_by_node: Final[dict[str | None, asyncio.Semaphore]] = defaultdict(
            lambda: asyncio.Semaphore(_REQUESTS_PER_PEER_MAX)
        )

    def fetch(self, reader: object, done: Callable[[bool], None]) -> bool:
        """Feed ``reader`` and call ``done(True)``. Return False if it needs no other node.

        A failure does not end the read: the reader skips the partition or requests it again.
        """
        if not isinstance(reader, Reader) or not (wants := reader.remote_wants):
            return False
        new = {want.partition_id: want for want in wants if want not in self._in_flight}
        for node_id, targets in self._partitions.route(map(_target, new.values())).items():
            task = self._start(self._request(node_id, targets, new))
            self._in_flight.update((new[target.key], _Fetch(task)) for target in targets)
        self._start(self._feed(reader, {want: self._in_flight[want] for want in wants}, done))
        return True

    async def _request(
        self, node_id: str | None, targets: list[Target], wants: dict[Key, ReadRequest]
    ) -> None:
        async with self._semaphores_by_node[node_id]:
            results = await self._partitions.read(node_id, targets)
        for target, result in zip(targets, results, strict=True):
            want = wants[target.key]
            fetch = self._in_flight.pop(want)
            if result is not None:
                self._partitions.native.apply(target.key, result.offsets)
            if result is None or result.offsets.last_stable < want.end:
                self._watermarks.fail(target.key)
                continue
            try:
                # Retention may have removed part of the page while the leader was reading it.
                if result.page is not None and target.offset >= result.offsets.low:
                    entries, end, gaps = result.page
                    fetch.page = Page(want, end, [entries], gaps)
                fetch.result = result
            except ValueError as error:
                _log.error(
                    "node %s sent a corrupt page of topic id %x: %s", node_id, want.topic_id, error
                )
                self._watermarks.fail(target.key)
        self._wake()

    async def _feed(
        self, reader: Reader, fetches: dict[ReadRequest, _Fetch], done: Callable[[bool], None]
    ) -> None:
        await asyncio.wait({fetch.task for fetch in fetches.values()})
        is_lookup = False
        for want, fetch in fetches.items():
            is_lookup = want.since_ns != 0
            if is_lookup and (result := fetch.result) is not None:
                reader.feed_offset(want.partition_id, result.at_time, result.offsets.last_stable)
        if not is_lookup:
            reader.feed_remote([fetch.page for fetch in fetches.values() if fetch.page is not None])
        elif any(fetch.result is None for fetch in fetches.values()):
            await asyncio.sleep(_RETRY_DELAY_S)
        # As a callback, an error in one client's connection cannot fail this task.
        asyncio.get_running_loop().call_soon(done, True)


def _target(want: ReadRequest) -> Target:
    if want.since_ns:
        return Target(want.partition_id, at_ns=want.since_ns, offset=want.offset)
    return Target(want.partition_id, offset=want.offset, records=want.records)
