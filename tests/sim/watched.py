"""Subclasses of the real subscription classes that report their actions to the ledger."""

import asyncio
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

import orjson

from sprawl._native import Subscription
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.live import Ask, Given, Live
from sprawl.delivery.part_calls import Verb
from sprawl.delivery.subscriptions import Subscriptions

if TYPE_CHECKING:
    from tests.sim.delivery import Delivery


def shown(given: Given | None) -> list[dict[str, Any]]:
    """Decode a delivered batch as a consumer would."""
    return [] if given is None else orjson.loads(b"[%b]" % given.data)


class _WatchedLive(Live):
    at: "Delivery"
    is_judged = False
    """True while an ack is processed. Deliveries are deferred until the ledger has seen it."""

    def __hash__(self) -> int:
        # Set order determines the order of written records, so it must be deterministic.
        return self.number

    def take(self, ask: Ask) -> Given | None:
        given = super().take(ask)
        for message in shown(given):
            self.at.ledger.given(self.at, self, message)
        return given

    def settled(self, *, has_freed: bool = True) -> None:
        if not self.is_judged:
            super().settled(has_freed=has_freed)


class Watched(Subscriptions):
    """One node's instrumented subscriptions."""

    def __init__(self, at: "Delivery", *given: Any, **named: Any) -> None:
        self._at = at
        super().__init__(*given, **named)

    def _wrapped(
        self,
        number: int,
        name: str,
        config: SubscriptionConfig,
        native: Subscription,
        revision: int,
    ) -> Live:
        live = _WatchedLive(
            number, name, config, native, self._busy, self.counters, self.now_ns, revision
        )
        live.at = self._at
        return live

    def judge_here(
        self, live: Live, verb: Verb, ack_ids: Sequence[str], seconds: float | None, reason: str
    ) -> "tuple[list[str], asyncio.Future[None] | None]":
        assert isinstance(live, _WatchedLive)
        live.is_judged = True
        outcome, written = super().judge_here(live, verb, ack_ids, seconds, reason)
        live.is_judged = False
        self._at.ledger.judged(self._at, live, verb, ack_ids, outcome)
        live.settled()
        return outcome, written

    def give_up(self, slots: Collection[int]) -> list[str]:
        names = super().give_up(slots)
        self._at.ledger.given_up(self._at, slots)
        return names

    def divide(self, live: Live) -> None:
        super().divide(live)
        self._at.ledger.divided(self._at, live)
