"""Follow the topics of legacy ``/subscribe`` calls, to log each message that they receive.

This state is in memory only and expires after an hour without a delivery or renewal. All
subscriptions to a topic share one reader, which starts at the latest offset. Messages above a
per-second limit are skipped, not queued.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import orjson
from msgspec import Struct

from sprawl._native import Engine, Reader
from sprawl.broker.topics.config import put_topic
from sprawl.broker.topics.names import check_topic_name, is_pattern
from sprawl.errors import NotFound, RateLimited
from sprawl.limits import LOG_LINES_PER_EVENT_S_MAX, SUBSCRIPTIONS_MAX
from sprawl.security.fair_share import table_capacity

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener

IDLE_EXPIRY_S: Final = 3_600

_log: Final = logging.getLogger("sprawl.subscribe")
_SECOND_NS: Final = 1_000_000_000
_IDLE_SWEEP_INTERVAL_NS: Final = 60 * _SECOND_NS
_PULL_BYTES_MAX: Final = 256 * 1024


class NoWakeups:
    """A reader notification source that never fires, used until the listener starts."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Do nothing."""

    def unwatch(self, reader: object) -> None:
        """Do nothing."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:  # noqa: ARG002
        """Report that no disk read is needed."""
        return False


class Subscription(Struct):
    """A subscription of the legacy HTTP API. ``touched_ns`` is its last renewal or delivery."""

    subscription_id: str
    topics: tuple[str, ...]
    touched_ns: int


class Delivery(Struct, frozen=True):
    """A message received by one subscription."""

    subscription_id: str
    topic: str
    message_id: str
    payload: str
    payload_bytes: int


@dataclass(slots=True)
class _SharedTopicReader:
    """A topic's reader and the ids of the subscriptions that share it."""

    reader: Reader
    members: set[str] = field(default_factory=set)
    is_fetching: bool = False
    second: int = -1
    lines_left: int = LOG_LINES_PER_EVENT_S_MAX


class LegacySubscriptionLogger:
    """Follows the topics of the legacy HTTP API's ``/subscribe`` calls, to log their messages.

    Calls ``on_delivery`` for each message that a subscription receives.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        now_ns: Callable[[], int],
        new_id: Callable[[], str],
        on_delivery: Callable[[Delivery], None],
        wakeups: Listener | None = None,
    ) -> None:
        self._engine = engine
        self._now_ns = now_ns
        self.new_id: Final = new_id
        self._on_delivery = on_delivery
        self._wakeups: Listener | NoWakeups = wakeups or NoWakeups()
        self._by_id: dict[str, Subscription] = {}
        self._readers_by_topic: dict[str, _SharedTopicReader] = {}
        self._last_idle_sweep_ns = 0

    def __len__(self) -> int:
        return len(self._by_id)

    def attach(self, wakeups: Listener) -> None:
        """Switch existing and future readers to notifications from ``wakeups``."""
        for topic, feed in self._readers_by_topic.items():
            self._wakeups.unwatch(feed.reader)
            wakeups.watch(feed.reader, partial(self.deliver, topic))
        self._wakeups = wakeups

    def subscribe(self, topics: Iterable[str], subscription_id: str | None) -> Subscription:
        """Create a subscription, or add topics to the one with this id.

        Missing topics are created. Raises InvalidRequest for an invalid topic name and RateLimited
        at the subscription limit.
        """
        wanted = tuple(dict.fromkeys(topics))
        for topic in wanted:
            if not is_pattern(topic):
                check_topic_name(topic)
        now_ns = self._now_ns()
        self._remove_idle_subscriptions(now_ns)
        subscription = self._by_id.get(subscription_id) if subscription_id else None
        if subscription is None:
            if len(self._by_id) >= table_capacity(SUBSCRIPTIONS_MAX):
                raise RateLimited(f"{SUBSCRIPTIONS_MAX} subscriptions exist; delete one first")
            subscription = Subscription(subscription_id or self.new_id(), (), now_ns)
        for number, topic in enumerate(wanted):
            try:
                self._add_to_topic(topic, subscription.subscription_id, now_ns)
            except BaseException:
                for joined in set(wanted[:number]).difference(subscription.topics):
                    self._remove_from_topic(joined, subscription.subscription_id)
                raise
        subscription.topics = tuple(dict.fromkeys(subscription.topics + wanted))
        subscription.touched_ns = now_ns
        self._by_id[subscription.subscription_id] = subscription
        return subscription

    def unsubscribe(self, subscription_id: str) -> None:
        """Remove a subscription. Raises NotFound if it does not exist."""
        subscription = self._by_id.pop(subscription_id, None)
        if subscription is None:
            raise NotFound(
                f"subscription {subscription_id[:64]!r} does not exist",
                code="subscription_not_found",
            )
        for topic in subscription.topics:
            self._remove_from_topic(topic, subscription_id)

    def deliver(self, topic: str) -> None:
        """Report a topic's new messages to its subscriptions, up to the per-second limit."""
        feed = self._readers_by_topic.get(topic)
        if feed is None or feed.is_fetching:
            return
        now_ns = self._now_ns()
        self._reset_idle_timers(feed, now_ns)
        second = now_ns // _SECOND_NS
        if second != feed.second:
            feed.second, feed.lines_left = second, LOG_LINES_PER_EVENT_S_MAX
        while feed.lines_left > 0:
            document = feed.reader.pull(_PULL_BYTES_MAX, feed.lines_left, now_ns)
            for delivery in _parse_deliveries(topic, document or b""):
                for member in sorted(feed.members):
                    self._on_delivery(delivery(member))
                feed.lines_left -= 1
            if feed.reader.ended and not is_pattern(topic):
                # The topic was deleted. A new reader waits for the name to be used again.
                break
            if not feed.reader.more:
                return
            if document is None:
                fetched = partial(self._on_disk_read, topic, feed, feed.reader)
                feed.is_fetching = self._wakeups.fetch(feed.reader, fetched)
                if feed.is_fetching:
                    return
        # Skip to the end of the topic instead of reading messages that will not be logged.
        self._wakeups.unwatch(feed.reader)
        self._reopen_at_latest(topic, feed, now_ns)

    def _on_disk_read(
        self, topic: str, feed: _SharedTopicReader, reader: Reader, succeeded: bool
    ) -> None:
        if self._readers_by_topic.get(topic) is not feed or feed.reader is not reader:
            return
        feed.is_fetching = False
        if succeeded:
            self.deliver(topic)
        else:
            # Skip unreadable messages, since these deliveries are only logged.
            self._wakeups.unwatch(reader)
            self._reopen_at_latest(topic, feed, self._now_ns())

    def _reset_idle_timers(self, feed: _SharedTopicReader, now_ns: int) -> None:
        for member in feed.members:
            self._by_id[member].touched_ns = now_ns

    def _add_to_topic(self, topic: str, subscription_id: str, now_ns: int) -> None:
        feed = self._readers_by_topic.get(topic)
        if feed is None:
            if not is_pattern(topic) and self._engine.topics.get(topic) is None:
                put_topic(self._engine, topic, {})
            reader = self._engine.reader(topic, b"from=latest", "ndjson", None, now_ns)
            feed = self._readers_by_topic[topic] = _SharedTopicReader(reader)
            self._wakeups.watch(reader, partial(self.deliver, topic))
        feed.members.add(subscription_id)

    def _reopen_at_latest(self, topic: str, feed: _SharedTopicReader, now_ns: int) -> None:
        feed.reader = self._engine.reader(topic, b"from=latest", "ndjson", None, now_ns)
        self._wakeups.watch(feed.reader, partial(self.deliver, topic))

    def _remove_from_topic(self, topic: str, subscription_id: str) -> None:
        feed = self._readers_by_topic[topic]
        feed.members.discard(subscription_id)
        if not feed.members:
            self._wakeups.unwatch(feed.reader)
            del self._readers_by_topic[topic]

    def _remove_idle_subscriptions(self, now_ns: int) -> None:
        """Remove idle subscriptions. This is a full scan, so it runs at most once a minute."""
        if now_ns - self._last_idle_sweep_ns < _IDLE_SWEEP_INTERVAL_NS:
            return
        self._last_idle_sweep_ns = now_ns
        kept_ns = IDLE_EXPIRY_S * _SECOND_NS
        for subscription in list(self._by_id.values()):
            # Clock jumps do not count as idle time.
            if (
                self._engine.clock.kept_until(
                    subscription.touched_ns, subscription.touched_ns + kept_ns
                )
                < now_ns
            ):
                self.unsubscribe(subscription.subscription_id)


def _parse_deliveries(topic: str, document: bytes) -> Iterator[Callable[[str], Delivery]]:
    for line in document.splitlines():
        message = orjson.loads(line)
        if "id" not in message:
            # Skip entries that are not messages, such as gaps.
            continue
        text = message.get("payload")
        size = len(text.encode()) if text is not None else _decoded_bytes(message["base64"])

        def delivery(
            member: str,
            of: str = message.get("topic", topic),
            name: str = message["id"],
            text: str | None = text,
            size: int = size,
        ) -> Delivery:
            return Delivery(member, of, name, text or "", size)

        yield delivery


def _decoded_bytes(base64: str) -> int:
    return len(base64) // 4 * 3 - base64.count("=", -2)


def log_delivery(delivery: Delivery, *, logs_payload: bool) -> None:
    """Log a delivery as the legacy HTTP API does, with the payload only if ``logs_payload``."""
    if logs_payload:
        escaped = delivery.payload[:256].encode("unicode_escape").decode("ascii")
        _log.info("Received message on topic %s: %s", delivery.topic, escaped)
        return
    _log.info(
        "Received message on topic %s: id=%s bytes=%d",
        delivery.topic,
        delivery.message_id,
        delivery.payload_bytes,
    )
