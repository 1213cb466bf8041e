"""Send the new offsets of local partitions to the peers that watch them."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from sprawl.cluster.reads.interfaces import Listener
from sprawl.cluster.reads.messages import WATCH_LEASE_S, Key, Offsets, Target, encode
from sprawl.cluster.reads.partitions import Partitions


@dataclass(eq=False, slots=True)
class _Watch:
    """A watched partition, which the listener treats as a reader."""

    target: Target
    handles: list[int]
    awaited: tuple[str, ...] = ()
    expiry_by_peer: dict[str, float] = field(default_factory=dict)


class Notifier:
    """Sends each peer at most one message per loop iteration. A lost one is not resent."""

    def __init__(
        self, partitions: Partitions, listener: Listener, send: Callable[[str, bytes], object]
    ) -> None:
        self._partitions: Final = partitions
        self._listener: Final = listener
        self._send: Final = send
        self._loop: Final = asyncio.get_running_loop()
        self._watches: Final[dict[Key, _Watch]] = {}
        # Ordered, so that the simulation is deterministic.
        self._changed: Final[dict[_Watch, None]] = {}

    def watch(self, node_id: str, targets: Iterable[Target]) -> None:
        """Start or renew a peer's watches."""
        expiry_s = self._loop.time() + WATCH_LEASE_S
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
        for key, watch in list(self._watches.items()):
            watch.expiry_by_peer = {
                peer: s for peer, s in watch.expiry_by_peer.items() if s > now_s
            }
            if not watch.expiry_by_peer:
                self._listener.unwatch(self._watches.pop(key))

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
        self._changed.clear()
        for node_id, changed in changes.items():
            self._send(node_id, encode(changed))
