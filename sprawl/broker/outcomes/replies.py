"""Pass the replies that acks have carried to the leaders at which their requesters wait."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from sprawl._native import PendingOutcomes
from sprawl.broker.operations.requests.messages import PutReplies
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.replies import ReplyStore
from sprawl.broker.tiers import Tiers
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import RateLimited
from sprawl.limits import REPLY_DISK_PERCENT


class ReplyDestination:
    """Implements ``writer.Destination``."""

    name: Final = "reply"
    # The handler has run, even if a failover undoes its ack.
    awaits_commit: Final = False

    def __init__(
        self,
        store: ReplyStore,
        delivery: Subscriptions,
        router: OperationRouter,
        tiers: Tiers,
        wait_durable: Callable[[], Awaitable[None]],
    ) -> None:
        self._store: Final = store
        self._delivery: Final = delivery
        self._router: Final = router
        self._tiers: Final = tiers
        self._wait_durable: Final = wait_durable

    async def store(self, live: LiveSubscription, pending: PendingOutcomes) -> None:
        """Pass each reply to its waiting requester, or store it durably."""
        by_topic: dict[str, list[tuple[str, bytes]]] = {}
        for topic, reply_id, reply in pending.replies():
            by_topic.setdefault(topic, []).append((reply_id, reply))
        author = live.creator or None
        remote = [topic for topic in by_topic if not self._delivery.serves(topic)]
        for topic, replies in by_topic.items():
            if topic not in remote:
                await self.put(topic, replies, author)
        if remote:
            requests = (PutReplies(topic, by_topic[topic], author) for topic in remote)
            await asyncio.gather(*map(self._router.run, requests))

    async def put(
        self, topic: str, replies: Sequence[tuple[str, bytes]], author: str | None
    ) -> None:
        """Accept replies on the leader of their topic's partition 0. Raises Unavailable or Timeout."""
        self._delivery.require_local_slot(topic)
        store, is_written = self._store, False
        for reply_id, reply in replies:
            # A retry would delay the later replies, whose requesters may be waiting.
            with suppress(RateLimited):
                store.put(topic, reply_id, reply, author)
            if store.is_unreceived(topic, reply_id) and self.is_durable:
                store.persist(topic, reply_id)
                is_written = True
        if is_written:
            await self._wait_durable()

    @property
    def is_durable(self) -> bool:
        """Whether replies are written to the log. They get a share of a disk that is not full."""
        disk = self._tiers.disk
        if disk is not None and disk.state in {"refusing", "full"}:
            return False
        return self._store.unreceived_bytes <= self._tiers.disk_share_bytes(REPLY_DISK_PERCENT)
