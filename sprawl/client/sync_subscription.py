"""Subscriptions for threads; the front is ``sprawl.client.sync``.

In: calls from any thread. Out: the same results. Invariant: leases are extended by the private loop,
so a handler may block its thread for as long as it needs.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Self, Unpack

from sprawl.client import bounds
from sprawl.client.ack_batcher import Effect
from sprawl.client.background import BackgroundLoop
from sprawl.client.lease import LeasedMessage as AsyncLeasedMessage
from sprawl.client.message import Message
from sprawl.client.subscription import Subscription as AsyncSubscription
from sprawl.client.subscriptions import (
    SubscriptionDetails,
    SubscriptionOptions,
    SubscriptionSummary,
)
from sprawl.client.subscriptions import Subscriptions as AsyncSubscriptions


class LeasedMessage(Message, frozen=True, gc=False, kw_only=True):
    """As ``sprawl.client.LeasedMessage``: ``with message:``, or a verdict, which waits for its answer."""

    attempt: int
    leased: AsyncLeasedMessage
    loop: BackgroundLoop

    def ack(self) -> Effect:
        """It is done; whether that had an effect (None: nobody knows). Raises SprawlError."""
        return self._said(self.leased.ack)

    def nack(
        self, delay_s: float | None = None, *, reason: str = "", untried: bool = False
    ) -> Effect:
        """It is to be given again, as ``sprawl.client.LeasedMessage.nack`` says."""
        return self._said(partial(self.leased.nack, delay_s, reason=reason, untried=untried))

    def term(self, reason: str = "") -> Effect:
        """Nobody can handle it: it becomes a dead letter, which tells the ``reason``."""
        return self._said(partial(self.leased.term, reason))

    def extend(self, lease_s: float) -> Effect:
        """Keeps it for ``lease_s`` from now at least."""
        return self._said(partial(self.leased.extend, lease_s))

    def _said(self, verdict: "Callable[[], asyncio.Future[Effect]]") -> Effect:
        async def said() -> Effect:
            return await verdict()

        return self.loop.call(said())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.loop.call(self.leased.__aexit__(kind, error, trace))


class Subscription:
    """As ``sprawl.client.Subscription``: ``for message in subscription``, in any number of threads."""

    def __init__(self, loop: BackgroundLoop, subscription: AsyncSubscription) -> None:
        self.name = subscription.name
        self._loop = loop
        self._subscription = subscription

    def __enter__(self) -> Self:
        self._loop.call(self._subscription.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._loop.call(self._subscription.__aexit__(kind, error, trace))

    def __iter__(self) -> Iterator[LeasedMessage]:
        return self

    def __next__(self) -> LeasedMessage:
        message = self._loop.next(self._subscription)
        if message is None:
            raise StopIteration
        return self._for_threads(message)

    @property
    def gaps_count(self) -> int:
        """Places where messages were gone before anybody settled them."""
        return self._subscription.gaps_count

    def fetch(self, count: int, wait_s: float = bounds.FOLLOW_WAIT_S) -> list[LeasedMessage]:
        """Up to ``count`` messages that are there, or come first within ``wait_s``; may be none."""
        return [
            self._for_threads(message)
            for message in self._loop.call(self._subscription.fetch(count, wait_s))
        ]

    def drain(self) -> None:
        """Takes no more: iteration ends in every thread, what nobody has begun is given back."""
        self._loop.call(self._subscription.drain())

    def close(self) -> None:
        """Ends it as leaving the block does."""
        self._loop.call(self._subscription.close())

    def _for_threads(self, message: AsyncLeasedMessage) -> LeasedMessage:
        members = {name: getattr(message, name) for name in Message.__struct_fields__}
        return LeasedMessage(**members, attempt=message.attempt, leased=message, loop=self._loop)


class Subscriptions:
    """As ``sprawl.client.subscriptions.Subscriptions``."""

    def __init__(self, loop: BackgroundLoop, subscriptions: AsyncSubscriptions) -> None:
        self._loop = loop
        self._subscriptions = subscriptions

    def put(
        self,
        name: str,
        *,
        topics: Sequence[str],
        replace: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> SubscriptionDetails:
        """Creates the subscription, or changes it with ``replace``. Raises Conflict without."""
        put = self._subscriptions.put(name, topics=topics, replace=replace, **options)
        return self._loop.call(put)

    def get(self, name: str) -> SubscriptionDetails:
        """The subscription. Raises NotFound."""
        return self._loop.call(self._subscriptions.get(name))

    def list(self, prefix: str = "") -> Iterator[SubscriptionSummary]:
        """Every subscription whose name begins with ``prefix``."""
        return self._loop.each(self._subscriptions.list(prefix))

    def delete(self, name: str) -> None:
        """Deletes the subscription, not its topics. Raises NotFound."""
        self._loop.call(self._subscriptions.delete(name))

    def seek(self, name: str, from_: str | Mapping[tuple[str, int], int]) -> SubscriptionDetails:
        """Goes on from elsewhere: as ``from_`` of a read, or from the offset of each (topic, partition)."""
        return self._loop.call(self._subscriptions.seek(name, from_))

    def pause(self, name: str) -> SubscriptionDetails:
        """Gives nothing until it is resumed."""
        return self._loop.call(self._subscriptions.pause(name))

    def resume(self, name: str) -> SubscriptionDetails:
        """Gives messages again."""
        return self._loop.call(self._subscriptions.resume(name))
