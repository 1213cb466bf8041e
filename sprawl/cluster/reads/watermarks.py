"""Keep the engine's offsets of remote partitions current, for blocked and waiting readers."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Final

from sprawl.cluster.reads.interfaces import Listener
from sprawl.cluster.reads.messages import CHANGES, WATCH_LEASE_S, Key, Target, decode
from sprawl.cluster.reads.partitions import Partitions

RENEW_INTERVAL_S: Final = WATCH_LEASE_S / 4

Start = Callable[[Coroutine[None, None, None]], "asyncio.Task[None]"]
"""Runs a coroutine in the background."""


class Watermarks:
    """Requests offsets from leaders and holds a watch for each partition that has readers.

    Every renewal returns the current offsets, so a lost notification only delays a reader.
    """

    def __init__(self, partitions: Partitions, listener: Listener, start: Start) -> None:
        self._partitions: Final = partitions
        self._native: Final = partitions.native
        self._listener: Final = listener
        self._start: Final = start
        # The node that was asked to watch each partition since the last renewal.
        self._watched: dict[Key, str | None] = {}
        self._failed: set[Key] = set()

    def send_requests(self) -> None:
        """Send the requests that the engine queued during this tick."""
        if (requests := self._native.take_requests()) is None:
            return
        round_number, refreshed, watched = requests
        for node_id, targets in self._partitions.route(map(Target, refreshed)).items():
            self._start(self._request(node_id, targets, round_number))
        self._watch(key for key in watched if key not in self._watched)

    def renew(self) -> None:
        """Renew all watches at the current leaders."""
        before, self._watched, self._failed = self._watched, {}, set()
        self._watch(self._native.renew_watches())
        for key, node_id in before.items():
            # The partition has moved, possibly to this node.
            if key not in self._watched or self._watched[key] != node_id:
                self._native.wake(key)
                self._listener.schedule_tick()

    def retry_failed(self) -> None:
        """Repeat the watch requests of the partitions whose last request failed."""
        failed, self._failed = self._failed, set()
        self._watch(failed & self._watched.keys())

    def fail(self, key: Key, round_number: int = 0) -> None:
        """Make readers skip a partition until its leader responds again."""
        self._native.apply(key, None, round_number)
        self._failed.add(key)

    def receive(self, _node_id: str, body: bytes) -> None:
        """Apply a leader's notification."""
        for change in decode(CHANGES, body):
            self._native.apply(change.key, change.offsets)
        self._listener.schedule_tick()

    def _watch(self, keys: Iterable[Key]) -> None:
        # The engine returns keys in hash order. Sorting keeps the simulation deterministic.
        for node_id, targets in self._partitions.route(map(Target, sorted(keys))).items():
            self._watched.update((target.key, node_id) for target in targets)
            self._start(self._request(node_id, targets, 0))

    async def _request(self, node_id: str | None, targets: list[Target], round_number: int) -> None:
        """Complete a round of the read barrier or, with round 0, establish watches."""
        results = await self._partitions.read(node_id, targets, watch=not round_number)
        for target, result in zip(targets, results, strict=True):
            if result is None:
                self.fail(target.key, round_number)
                continue
            self._native.apply(target.key, result.offsets, round_number)
            if not result.offsets.epoch:
                # The leader cannot watch the partition until it has the topic's record.
                self._failed.add(target.key)
        # After a failure, the listener's timer paces the retries.
        if round_number and None not in results:
            self._listener.retry_leaderless()
        self._listener.schedule_tick()
