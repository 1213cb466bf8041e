"""Carry requests between a subscription's owner and its shards at the slot leaders.

Bodies are opaque here; ``sprawl.delivery`` defines them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final

from sprawl.cluster.links import Links
from sprawl.cluster.slot_index import SlotIndex
from sprawl.common.model import ALL_SLOTS, Slots
from sprawl.rpc.channels import Channel


class SubscriptionRpc:
    """Tracks which node leads each slot, and sends subscription requests to those nodes."""

    def __init__(
        self,
        node_id: str,
        links: Links,
        spawn: Callable[[str, Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self.node_id: Final = node_id
        self._links: Final = links
        self._spawn: Final = spawn
        self._slots_by_leader: Mapping[str | None, Slots] = {None: ALL_SLOTS}

    def apply_table(self, index: SlotIndex) -> bool:
        """Apply a new slot table. Return True if any slot's leader changed."""
        before, self._slots_by_leader = self._slots_by_leader, index.by_leader
        return self._slots_by_leader != before

    def led(self) -> Mapping[str | None, Slots]:
        """Map each leader to a bitmap of its slots. The key None has the leaderless slots."""
        return self._slots_by_leader

    def serve(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Register the handler for subscription requests from peers."""
        self._links.on_request(Channel.FORWARD, lambda _, body: answer(body))

    def call(self, node_id: str, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        """Send a request to a peer and return its response. Fails as ``Links.call`` does."""
        return self._links.call(node_id, Channel.FORWARD, body, timeout_s)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run ``work`` as a background task."""
        return self._spawn("delivery.parts", work)
