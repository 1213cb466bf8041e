"""Instrument the real subscription classes to report to the ledger, and to delay sharding."""

import asyncio
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import orjson

from sprawl._native import Subscription
from sprawl.delivery.rpc.messages import Verb
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions import manager
from sprawl.delivery.subscriptions.acks import AckHandler
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions
from sprawl.delivery.subscriptions.factory import SubscriptionFactory
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.delivery.subscriptions.manager import Subscriptions

if TYPE_CHECKING:
    from tests.sim.delivery import Delivery


def shown(given: PulledBatch | None) -> list[dict[str, Any]]:
    """Decode a delivered batch as a consumer would."""
    return [] if given is None else orjson.loads(b"[%b]" % given.data)


class _WatchedLive(LiveSubscription):
    at: "Delivery"
    is_judged = False
    """Suppresses wakeups until the ledger has recorded the current ack."""

    def __hash__(self) -> int:
        # Set order determines the order of written records, so it must be deterministic.
        return self.number

    def take(self, ask: PullOptions) -> PulledBatch | None:
        given = super().take(ask)
        for message in shown(given):
            self.at.ledger.given(self.at, self, message)
        return given

    def wake_unblocked_consumers(self, *, has_freed: bool = True) -> None:
        if not self.is_judged:
            super().wake_unblocked_consumers(has_freed=has_freed)


def watched_subscriptions(at: "Delivery", *args: Any, **kwargs: Any) -> Subscriptions:
    """Build the subscriptions of one simulated process from instrumented components."""

    class Factory(SubscriptionFactory):
        def wrap(
            self,
            number: int,
            name: str,
            config: SubscriptionConfig,
            native: Subscription,
            revision: int,
        ) -> LiveSubscription:
            live = _WatchedLive(
                number,
                name,
                config,
                native,
                self._due_for_maintenance,
                self._counters,
                self._now_ns,
                revision,
                write_leases=self._write_leases,
            )
            live.at = at
            return live

    class Acks(AckHandler):
        def apply_local(
            self,
            live: LiveSubscription,
            verb: Verb,
            ack_ids: Sequence[str],
            seconds: float | None,
            reason: str,
            *,
            accepts_late: bool = False,
        ) -> "tuple[list[str], asyncio.Future[None] | None]":
            assert isinstance(live, _WatchedLive)
            live.is_judged = True
            outcome, written = super().apply_local(
                live, verb, ack_ids, seconds, reason, accepts_late=accepts_late
            )
            live.is_judged = False
            at.ledger.judged(at, live, verb, ack_ids, outcome)
            live.wake_unblocked_consumers()
            return outcome, written

    class Loader(SubscriptionLoader):
        @property
        def can_shard(self) -> bool:
            consumers = at.host.world.consumers
            return consumers is not None and consumers.can_shard and super().can_shard

        def give_up(self, slots: Collection[int]) -> list[str]:
            names = super().give_up(slots)
            at.ledger.given_up(at, slots)
            return names

        def shard(self, live: LiveSubscription) -> None:
            super().shard(live)
            at.ledger.divided(at, live)

    with patch.multiple(
        manager, SubscriptionFactory=Factory, AckHandler=Acks, SubscriptionLoader=Loader
    ):
        return Subscriptions(*args, **kwargs)
