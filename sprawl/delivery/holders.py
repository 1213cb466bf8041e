"""Subscriptions that hold retention, as every replica of the log knows them.

In: their committed records, new topics. Out: floors in the log. Invariants: retention takes nothing here that such a subscription
has not settled, as far as that is committed, whoever serves it; nobody is given anything by these. Source: docs/design/delivery.md.
"""

from typing import Final

from sprawl._native import AckSeal, Engine, Subscription
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.live import Watcher, new_native
from sprawl.delivery.registry import Listed


class Holders:
    """Made with the node; ``attach`` names who tells of new topics."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._watcher: Watcher | None = None
        # Nobody gets an ack id by it.
        self._seal: Final = AckSeal(AckKeys.first().signing_last())
        self._by_number: Final[dict[int, tuple[SubscriptionConfig, Subscription]]] = {}

    def attach(self, watcher: Watcher) -> None:
        """Names who tells of new topics."""
        self._watcher = watcher

    def follow(self, number: int, topic_id: int, partition: int, progress: bytes) -> None:
        """A subscription has come so far in a partition; nothing unless it holds."""
        if (held := self._by_number.get(number)) is not None:
            held[1].follow(topic_id, partition, progress)

    def replace(self, number: int, listed: Listed | None) -> None:
        """The subscription with this id is so from now on; None: there is none."""
        assert self._watcher is not None, "records are committed once a node serves"
        known = self._by_number.get(number)
        if known is not None and listed is not None and known[0] == listed.config:
            # It was paused, or goes on.
            return
        before = None if known is None else self._by_number.pop(number)[1]
        if listed is not None and listed.config.hold_retention:
            native = new_native(self._engine, self._seal, number, None, listed.config)
            native.hold()
            # One that begins to hold has all of its progress written anew.
            for state in () if before is None else before.states():
                native.follow(*state)
            self._by_number[number] = listed.config, native
            self._watcher.watch(native, _nothing)
        if before is not None:
            self._watcher.unwatch(before)
            before.let_go()


def _nothing() -> None:
    """New messages change nothing; a new topic is held from its first message on."""
