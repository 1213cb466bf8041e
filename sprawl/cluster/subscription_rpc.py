"""The leaders of slots, as the heads and parts of subscriptions reach each other.

In: the agreed slot table, links. Out: who leads what, and answers. Invariant: nothing is read here; what is asked is drawn in
docs/design/subscription-parts.md.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final

from sprawl._native import SlotTable
from sprawl.cluster.links import Channel, Links
from sprawl.model import ALL_SLOTS, Slots, slots_of


class SubscriptionRpc:
    """Made with the links; ``learn`` is told each table."""

    def __init__(
        self,
        node_id: str,
        links: Links,
        spawn: Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"],
    ) -> None:
        self.node_id: Final = node_id
        self._links: Final = links
        self._spawn: Final = spawn
        self._led: Mapping[str | None, Slots] = {None: ALL_SLOTS}

    def learn(self, table: SlotTable) -> bool:
        """Goes by a table from now on; whether any slot has another leader by it."""
        before, self._led = self._led, led_by(table)
        return self._led != before

    def led(self) -> Mapping[str | None, Slots]:
        """The slots of each leader; None: those without one."""
        return self._led

    def serve(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Has others answered by this."""
        self._links.on_request(Channel.FORWARD, lambda _, body: answer(body))

    def call(self, node_id: str, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        """What another node answers; raises as ``Links.call``."""
        return self._links.call(node_id, Channel.FORWARD, body, timeout_s)

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Does something beside the caller."""
        return self._spawn("delivery.parts", work)


def led_by(table: SlotTable) -> dict[str | None, Slots]:
    """The slots of each leader of a table; None: those without one."""
    led: dict[str | None, Slots] = {}
    for (leader, *_), slots in table.groups():
        node_id = None if leader is None else table.members[leader]
        led[node_id] = led.get(node_id, 0) | slots_of(slots)
    return led
