"""The client without a loop: the same names, for threads.

In: calls from any thread. Out: the same results. The asyncio client runs on a private loop in one
daemon thread per ``Client``; every call waits for its coroutine there. Invariant: nothing of the
asyncio objects is touched from another thread, but through the loop.

``publish_nowait`` keeps messages in a list and wakes the loop once per list, so that its cost per
message stays near that of the asyncio producer.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, Unpack

from sprawl.client import bounds
from sprawl.client.background import BackgroundLoop
from sprawl.client.client import Client as AsyncClient
from sprawl.client.message import Message, Outgoing, Receipt
from sprawl.client.producer import OnFull
from sprawl.client.producer import Producer as AsyncProducer
from sprawl.client.reader import OnGap
from sprawl.client.reader import Reader as AsyncReader
from sprawl.client.subscription import Subscription as AsyncSubscription
from sprawl.client.subscriptions import SubscriptionOptions
from sprawl.client.sync_producer import Delivery, Producer
from sprawl.client.sync_subscription import LeasedMessage, Subscription, Subscriptions
from sprawl.client.topics import TopicDetails, TopicSummary
from sprawl.client.topics import Topics as AsyncTopics
from sprawl.errors import Closed, SprawlError

__all__ = [
    "Client",
    "Delivery",
    "LeasedMessage",
    "Message",
    "Outgoing",
    "Producer",
    "Reader",
    "Receipt",
    "SprawlError",
    "Subscription",
    "Subscriptions",
    "Topics",
]


class Client:
    """As ``sprawl.client.Client``; use ``with``. May be shared by threads."""

    def __init__(
        self,
        urls: str | Iterable[str] = "http://localhost:8080",
        *,
        timeout_s: float = bounds.CALL_TIMEOUT_S,
        tries_max: int = bounds.TRIES_MAX,
        answer_timeout_s: float = bounds.ANSWER_TIMEOUT_S,
    ) -> None:
        self._client = AsyncClient(
            urls, timeout_s=timeout_s, tries_max=tries_max, answer_timeout_s=answer_timeout_s
        )
        self._loop = BackgroundLoop()

    def __getstate__(self) -> AsyncClient:
        return self._client

    def __setstate__(self, client: AsyncClient) -> None:
        self._client = client
        self._loop = BackgroundLoop()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def publish(
        self,
        topic: str,
        data: bytes | str,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: int | None = None,
        durability: str | None = None,
        idempotency_key: str | None = None,
        partition: int | None = None,
        if_match: int | None = None,
    ) -> Receipt:
        """Publishes one message and returns once its durability is reached. Raises SprawlError."""
        return self._loop.call(
            self._client.publish(
                topic,
                data,
                key=key,
                headers=headers,
                content_type=content_type,
                ttl_s=ttl_s,
                durability=durability,
                idempotency_key=idempotency_key,
                partition=partition,
                if_match=if_match,
            )
        )

    def publish_batch(
        self,
        topic: str,
        messages: Sequence[bytes | str | Outgoing],
        *,
        durability: str | None = None,
    ) -> list[Receipt]:
        """Publishes messages together; their receipts in order. Raises SprawlError."""
        return self._loop.call(self._client.publish_batch(topic, messages, durability=durability))

    def producer(
        self,
        *,
        linger_ms: float = bounds.PRODUCER_LINGER_MS,
        max_batch_bytes: int = bounds.PRODUCER_BATCH_BYTES,
        max_in_flight: int = bounds.PRODUCER_IN_FLIGHT_MAX,
        on_full: OnFull = "block",
        durability: str | None = None,
        compression: str = "none",
    ) -> "Producer":
        """A batching producer; with ``on_full="block"`` its calls wait for room."""

        async def made() -> AsyncProducer:
            return self._client.producer(
                linger_ms=linger_ms,
                max_batch_bytes=max_batch_bytes,
                max_in_flight=max_in_flight,
                on_full=on_full,
                durability=durability,
                compression=compression,
            )

        return Producer(self._loop, self._loop.call(made()), max_in_flight, on_full)

    def read(
        self,
        topic: str,
        *,
        from_: str = "earliest",
        partition: int | None = None,
        follow: bool = True,
        limit: int | None = None,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
        on_gap: OnGap = "raise",
    ) -> "Reader":
        """Messages of a topic or pattern, ``for message in c.read(topic)``."""

        async def made() -> AsyncReader:
            return self._client.read(
                topic,
                from_=from_,
                partition=partition,
                follow=follow,
                limit=limit,
                key=key,
                headers=headers,
                on_gap=on_gap,
            )

        return Reader(self._loop, self._loop.call(made()))

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        **options: Unpack[SubscriptionOptions],
    ) -> Subscription:
        """A consumer of a work queue: ``with c.subscription(name) as s: for m in s:``."""

        async def made() -> AsyncSubscription:
            return self._client.subscription(name, topics=topics, prefetch=prefetch, **options)

        return Subscription(self._loop, self._loop.call(made()))

    def subscriptions(self) -> Subscriptions:
        """Administration of subscriptions."""
        return Subscriptions(self._loop, self._client.subscriptions())

    def topics(self) -> "Topics":
        """Administration of topics."""
        return Topics(self._loop, self._client.topics())

    def get(self, path: str) -> object:
        """The decoded JSON of any ``GET`` route of a node."""
        return self._loop.call(self._client.get(path))

    def post(self, path: str, body: object = None) -> object:
        """As ``get``, for a ``POST`` of JSON, or of no body, that may be repeated without harm."""
        return self._loop.call(self._client.post(path, body))

    def close(self) -> None:
        """Ends producers, readers, subscriptions, connections and the private thread."""
        try:
            self._loop.call(self._client.close())
        except Closed:
            return
        self._loop.stop()


class Reader:
    """As ``sprawl.client.Reader``: ``for message in reader``."""

    def __init__(self, loop: BackgroundLoop, reader: AsyncReader) -> None:
        self._loop = loop
        self._reader = reader

    @property
    def cursor(self) -> str:
        """Where to go on after the last message handed out; empty before the first."""
        return self._reader.cursor

    @property
    def gaps_count(self) -> int:
        """Gaps passed over."""
        return self._reader.gaps_count

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        # Consume in the calling thread, so that an interrupt cannot drop a message in transit.
        while (message := self._reader.taken()) is None:
            if not self._loop.call(self._reader.fill()):
                raise StopIteration
        return message

    def pages(self) -> Iterator[list[Message]]:
        """The same messages a list at a time."""
        for first in self:
            yield [first, *iter(self._reader.taken, None)]

    def start(self) -> None:
        """Finds the place to begin: nothing published after return is missed."""
        self._loop.call(self._reader.start())

    def close(self) -> None:
        """Ends the reading."""
        with suppress(Closed):
            self._loop.call(self._reader.aclose())


class Topics:
    """As ``sprawl.client.Topics``."""

    def __init__(self, loop: BackgroundLoop, topics: AsyncTopics) -> None:
        self._loop = loop
        self._topics = topics

    def put(self, name: str, **config: Any) -> TopicDetails:
        """Creates the topic or changes what is given; members as in ``sprawl.client.Topics.put``."""
        return self._loop.call(self._topics.put(name, **config))

    def get(self, name: str) -> TopicDetails:
        """The topic. Raises NotFound."""
        return self._loop.call(self._topics.get(name))

    def list(self, prefix: str = "", *, deleted: bool = False) -> Iterator[TopicSummary]:
        """Every topic whose name begins with ``prefix``."""
        return self._loop.each(self._topics.list(prefix, deleted=deleted))

    def delete(self, name: str) -> None:
        """Deletes the topic. Raises NotFound."""
        self._loop.call(self._topics.delete(name))

    def undelete(
        self, name: str, *, topic_id: str | None = None, rename: bool = False
    ) -> TopicDetails:
        """Brings a deleted topic back. Raises NotFound."""
        return self._loop.call(self._topics.undelete(name, topic_id=topic_id, rename=rename))
