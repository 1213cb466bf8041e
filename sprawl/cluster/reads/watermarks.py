"""Keep the offsets of remote partitions current, for blocked and waiting readers.

``Watermarks`` watches remote partitions and updates the engine. ``Notifier`` sends the new offsets
of local partitions to the peers that watch them.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from msgspec.msgpack import encode

from sprawl._hot.listener import Listener
from sprawl.cluster.reads.messages import (
    WATCH_LEASE_S,
    WATCH_LEASE_S_MAX,
    Change,
    Key,
    Offsets,
    Target,
)
from sprawl.cluster.reads.partitions import Partitions
from sprawl.rpc.request import decode_message

_RENEWALS_PER_LEASE: Final = 4
RENEW_INTERVAL_S: Final = WATCH_LEASE_S / _RENEWALS_PER_LEASE
# A node with more watches than this takes longer leases, so that idle readers stay cheap.
_WATCHES_PER_INTERVAL: Final = 32

Start = Callable[[Coroutine[None, None, None]], "asyncio.Task[None]"]
"""Runs a coroutine in the background."""

ConfirmLeadership = Callable[[float], Awaitable[bool]]
"""Applies all failovers before a monotonic time. Returns False without a quorum."""


class Watermarks:
    """Requests offsets from leaders and holds a watch for each partition that has readers.

    Every renewal returns the current offsets, so a lost notification only delays a reader.
    """

    def __init__(
        self,
        partitions: Partitions,
        listener: Listener,
        start: Start,
        confirm_leadership: ConfirmLeadership,
    ) -> None:
        self._partitions: Final = partitions
        self._native: Final = partitions.native
        self._listener: Final = listener
        self._start: Final = start
        self._confirm_leadership: Final = confirm_leadership
        # The node that was asked to watch each partition since the last renewal.
        self._node_by_watched_partition: dict[Key, str | None] = {}
        self._failed: set[Key] = set()
        self._lease_s = WATCH_LEASE_S
        self._topology: object = None
        self._stable_from_s = 0.0
        self._renew_at_s = 0.0

    @property
    def has_watches(self) -> bool:
        """Whether any local reader waits for a remote partition."""
        return bool(self._node_by_watched_partition)

    def send_requests(self) -> None:
        """Send the requests that the engine queued during this tick."""
        if (requests := self._native.take_requests()) is None:
            return
        round_number, refreshed, watched, needs_leadership_check = requests
        if needs_leadership_check:
            self._start(self._check_leadership(round_number))
        for node_id, targets in self._partitions.route(map(Target, refreshed)).items():
            self._start(self._request(node_id, targets, round_number))
        self._watch(key for key in watched if key not in self._node_by_watched_partition)

    def renew(self, topology: object) -> None:
        """Update the set of watches, and renew them if they are due.

        ``topology`` is any value that changes with the leaders or the links. Leases are short for
        a while after such a change.
        """
        now_s, keys = asyncio.get_running_loop().time(), self._native.renew_watches()
        if topology != self._topology:
            self._topology, self._stable_from_s = topology, now_s + WATCH_LEASE_S
        is_stable = now_s >= self._stable_from_s
        if is_stable and now_s < self._renew_at_s:
            self._update_watches(set(keys))
            return
        factor = max(len(keys) // _WATCHES_PER_INTERVAL, 1) if is_stable else 1
        self._lease_s = min(factor * WATCH_LEASE_S, WATCH_LEASE_S_MAX)
        self._renew_at_s = now_s + self._lease_s / _RENEWALS_PER_LEASE - RENEW_INTERVAL_S / 2
        self._renew_all(keys)

    def _update_watches(self, keys: set[Key]) -> None:
        watched = self._node_by_watched_partition
        for key in sorted(watched.keys() - keys):
            # The local replica may have caught up.
            del watched[key]
            self._native.wake(key)
            self._listener.schedule_tick()
        self._watch(keys.difference(watched))

    def _renew_all(self, keys: list[Key]) -> None:
        before, self._node_by_watched_partition, self._failed = (
            self._node_by_watched_partition,
            {},
            set(),
        )
        self._watch(keys)
        for key, node_id in before.items():
            # The partition has moved, possibly to this node.
            if (
                key not in self._node_by_watched_partition
                or self._node_by_watched_partition[key] != node_id
            ):
                self._native.wake(key)
                self._listener.schedule_tick()

    def retry_failed(self) -> None:
        """Repeat the watch requests of the partitions whose last request failed."""
        if self._failed:
            failed, self._failed = self._failed, set()
            self._watch(failed & self._node_by_watched_partition.keys())

    def fail(self, key: Key, round_number: int = 0) -> None:
        """Make readers skip a partition until its leader responds again."""
        self._native.apply(key, None, round_number)
        self._failed.add(key)

    def receive(self, _node_id: str, body: bytes) -> None:
        """Apply a leader's notification."""
        for change in decode_message(body, list[Change]):
            self._native.apply(change.key, change.offsets)
        self._listener.schedule_tick()

    def _watch(self, keys: Iterable[Key]) -> None:
        # The engine returns keys in hash order. Sorting keeps the simulation deterministic.
        for node_id, targets in self._partitions.route(map(Target, sorted(keys))).items():
            self._node_by_watched_partition.update((target.key, node_id) for target in targets)
            self._start(self._request(node_id, targets, 0))

    async def _check_leadership(self, round_number: int) -> None:
        has_quorum = await self._confirm_leadership(time.monotonic())
        self._native.complete_leadership_check(round_number, has_quorum)
        self._listener.retry_leaderless()

    async def _request(self, node_id: str | None, targets: list[Target], round_number: int) -> None:
        """Complete a round of the read barrier or, with round 0, establish watches."""
        needs_leadership_check = round_number and node_id == self._partitions.node_id
        if needs_leadership_check and not await self._confirm_leadership(time.monotonic()):
            # This node may have been deposed, so the partitions fail as if they had no leader.
            node_id = None
        watch_s = 0 if round_number else self._lease_s
        results = await self._partitions.read(node_id, targets, watch_s=watch_s)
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


@dataclass(eq=False, slots=True)
class _Watch:
    """A watched partition, which the listener treats as a reader."""

    target: Target
    handles: list[int]
    awaited: tuple[str, ...] = ()
    expiry_by_peer: dict[str, float] = field(default_factory=dict)


class Notifier:
    """Sends each peer at most one message per loop iteration."""

    def __init__(
        self, partitions: Partitions, listener: Listener, send: Callable[[str, bytes], bool]
    ) -> None:
        self._partitions: Final = partitions
        self._listener: Final = listener
        self._send: Final = send
        self._loop: Final = asyncio.get_running_loop()
        self._watches: Final[dict[Key, _Watch]] = {}
        # Ordered, so that the simulation is deterministic.
        self._changed: Final[dict[_Watch, None]] = {}
        self._unsent: dict[Key, None] = {}
        self._next_expiry_s = inf

    def watch(self, node_id: str, targets: Iterable[Target], lease_s: float) -> None:
        """Start or renew a peer's watches."""
        expiry_s = self._loop.time() + lease_s
        self._next_expiry_s = min(self._next_expiry_s, expiry_s)
        for target in targets:
            if (handle := self._partitions.native.handle(target.key)) is None:
                continue
            if (watch := self._watches.get(target.key)) is None:
                watch = self._watches[target.key] = _Watch(target, [handle])
                self._listener.watch(watch, partial(self._on_change, watch))
            watch.expiry_by_peer[node_id] = expiry_s

    def expire(self) -> None:
        """Remove the watches that have not been renewed."""
        now_s = self._loop.time()
        if now_s < self._next_expiry_s:
            return
        for key, watch in list(self._watches.items()):
            watch.expiry_by_peer = {
                peer: s for peer, s in watch.expiry_by_peer.items() if s > now_s
            }
            if not watch.expiry_by_peer:
                self._listener.unwatch(self._watches.pop(key))
        expiries = (s for watch in self._watches.values() for s in watch.expiry_by_peer.values())
        self._next_expiry_s = max(min(expiries, default=inf), now_s + WATCH_LEASE_S)

    def resend(self) -> None:
        """Retry the notifications that could not be sent."""
        unsent, self._unsent = self._unsent, {}
        for watch in filter(None, map(self._watches.get, unsent)):
            self._on_change(watch)

    def _on_change(self, watch: _Watch) -> None:
        if not self._changed:
            self._loop.call_soon(self._flush)
        self._changed[watch] = None

    def _flush(self) -> None:
        changes: dict[str, list[tuple[Key, Offsets]]] = defaultdict(list)
        for watch in self._changed:
            if (offsets := self._partitions.local.offsets(watch.target)) is not None:
                for node_id in watch.expiry_by_peer:
                    changes[node_id].append((watch.target.key, offsets))
            else:
                self._unsent[watch.target.key] = None
        self._changed.clear()
        for node_id, changed in changes.items():
            if not self._send(node_id, encode(changed)):
                self._unsent.update((key, None) for key, _ in changed)
