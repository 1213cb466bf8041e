"""The front of the client: one object for a cluster.

In: urls. Out: receipts, readers, producers. Invariant: everything opened here ends with ``close``.
"""

import asyncio
import random
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Self, Unpack

import msgspec

from sprawl._hot.collect import Delivery
from sprawl.client import bounds
from sprawl.client.address import Address
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.partitions import Partitions
from sprawl.client.producer import OnFull, Producer
from sprawl.client.publish import (
    batch_receipts,
    fits_headers,
    prepare_batch,
    publish_request,
    receipt_of,
)
from sprawl.client.reader import OnGap, Reader
from sprawl.client.retry import Retry
from sprawl.client.routing import partition_of
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionOptions, Subscriptions
from sprawl.client.topics import Topics
from sprawl.client.validation import to_bytes
from sprawl.errors import BadAnswer, InvalidRequest, SprawlError


class Client:
    """A client of the nodes at ``urls`` (one, a comma list, or several); use ``async with``.

    The first url that works is used, the others when it does not. ``timeout_s`` bounds each call
    with all its retries. Nothing is connected before the first call. One client serves one loop.
    """

    def __init__(
        self,
        urls: str | Iterable[str] = "http://localhost:8080",
        *,
        timeout_s: float = bounds.CALL_TIMEOUT_S,
        tries_max: int = bounds.TRIES_MAX,
        answer_timeout_s: float = bounds.ANSWER_TIMEOUT_S,
        rng: random.Random | None = None,
    ) -> None:
        self._caller = Caller(
            urls,
            retry=Retry(tries_max=tries_max, timeout_s=timeout_s),
            answer_timeout_s=answer_timeout_s,
            rng=rng or random.SystemRandom(),
        )
        self._partitions = Partitions(self._caller)
        self._batchers: dict[tuple[asyncio.AbstractEventLoop, str | None], Producer] = {}

    def __reduce__(self) -> tuple[partial[Self], tuple[list[str]]]:
        """Pickle the settings only, so that a client can be passed to another process."""
        create = partial(
            type(self),
            timeout_s=self._caller.retry.timeout_s,
            tries_max=self._caller.retry.tries_max,
            answer_timeout_s=self._caller.answer_timeout_s,
        )
        return create, ([address.url for address in self.addresses],)

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The nodes, in the order given."""
        return self._caller.addresses

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def publish(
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
        """Publishes one message and returns once its durability is reached.

        ``if_match``: append only if the partition's last offset is this (else PreconditionFailed).
        Without ``idempotency_key`` one is made, so a retry stores no second copy, unless partitions were
        added in between. Raises SprawlError; ``outcome`` says whether the message may be stored all the same.
        """
        outgoing = Outgoing(
            data=to_bytes(data),
            key=None if key is None else to_bytes(key, "key"),
            headers=headers,
            content_type=content_type,
            ttl_s=ttl_s,
            idempotency_key=idempotency_key or self._caller.state.next_idempotency_key(),
        )
        if partition is not None or fits_headers(outgoing):
            return await self._publish(topic, outgoing, durability, partition, if_match)
        # The message is sent as a record batch, so the client has to choose the partition.
        partition = _partition_of(outgoing, await self._partitions.count(topic))
        try:
            return await self._publish(topic, outgoing, durability, partition, if_match)
        except InvalidRequest:
            # The topic may have been recreated with fewer partitions.
            self._partitions.invalidate(topic)
            if not partition or partition < (count := await self._partitions.count(topic)):
                raise
        partition = _partition_of(outgoing, count)
        return await self._publish(topic, outgoing, durability, partition, if_match)

    async def _publish(
        self,
        topic: str,
        message: Outgoing,
        durability: str | None,
        partition: int | None,
        if_match: int | None,
    ) -> Receipt:
        request = publish_request(
            topic, message, durability=durability, partition=partition, if_match=if_match
        )
        if partition is None:
            partition = _partition_of(message, self._partitions.last_known(topic))
        leader = self._caller.pool_for(topic, partition)
        return receipt_of(await self._caller.call(request, to=leader), topic)

    async def publish_batch(
        self,
        topic: str,
        messages: Sequence[bytes | str | Outgoing],
        *,
        durability: str | None = None,
    ) -> list[Receipt]:
        """Publishes messages together and returns their receipts in order.

        Messages of one partition keep their order. Raises the first error when any message failed;
        its ``members["results"]`` holds for each message its receipt or its error.
        """
        producer = self._batcher(durability)
        deliveries: list[Delivery | SprawlError] = []
        for message in prepare_batch(messages):
            try:
                delivery = await producer.publish(
                    topic,
                    message.data,
                    key=message.key,
                    headers=message.headers,
                    content_type=message.content_type,
                    ttl_s=message.ttl_s,
                    idempotency_key=message.idempotency_key,
                )
            except SprawlError as error:
                deliveries.append(error)
            else:
                deliveries.append(delivery)
        producer.send()
        return await batch_receipts(deliveries)

    def _batcher(self, durability: str | None) -> Producer:
        """Return the producer that ``publish_batch`` uses on the running loop."""
        key = (asyncio.get_running_loop(), durability)
        if key not in self._batchers:
            for other in list(self._batchers):
                if other[0].is_closed():
                    self._batchers.pop(other, None)
            self._batchers[key] = Producer(
                self._caller, self._partitions, durability=durability, logs_failures=False
            )
        return self._batchers[key]

    def producer(
        self,
        *,
        linger_ms: float = bounds.PRODUCER_LINGER_MS,
        max_batch_bytes: int = bounds.PRODUCER_BATCH_BYTES,
        max_in_flight: int = bounds.PRODUCER_IN_FLIGHT_MAX,
        on_full: OnFull = "block",
        durability: str | None = None,
        compression: str = "none",
    ) -> Producer:
        """A batching producer: ``async with c.producer() as p: p.publish_nowait(topic, data)``."""
        return Producer(
            self._caller,
            self._partitions,
            linger_ms=linger_ms,
            max_batch_bytes=max_batch_bytes,
            max_in_flight=max_in_flight,
            on_full=on_full,
            durability=durability,
            compression=compression,
        )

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
    ) -> Reader:
        """Messages of a topic or pattern, ``async for message in c.read(topic)``.

        ``from_``: ``earliest``, ``latest``, ``offset:N``, ``time:RFC3339``, ``-10m``, ``cursor:C``.
        With ``follow`` it waits for new messages for ever and reconnects by itself; without, it
        ends at the present end. Where messages are missing it raises: Expired for those that
        retention removed, LogDamaged for those that a node has lost, after all that came before
        them; ``members["cursor"]`` is the place behind. ``on_gap="skip"`` goes on there by itself.
        """
        return Reader(
            self._caller,
            self._partitions,
            topic,
            from_=from_,
            partition=partition,
            follow=follow,
            limit=limit,
            key=key,
            headers=headers,
            on_gap=on_gap,
        )

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        **options: Unpack[SubscriptionOptions],
    ) -> Subscription:
        """A consumer of a work queue: ``async with c.subscription(name) as s: async for m in s:``.

        With ``topics`` (patterns, too) the subscription is made when there is none, as ``options`` say;
        without, it must exist. ``prefetch``: messages taken at once, and as many again while those
        are handled; 0: one at a time, when it is asked for.
        """
        return Subscription(self._caller, name, topics=topics, prefetch=prefetch, options=options)

    def subscriptions(self) -> Subscriptions:
        """Administration of subscriptions."""
        return Subscriptions(self._caller)

    def topics(self) -> Topics:
        """Administration of topics."""
        return Topics(self._caller, self._partitions)

    async def get(self, path: str) -> object:
        """The decoded JSON of any ``GET`` route of a node, for example ``/v1/node``."""
        if not path.startswith("/"):
            raise InvalidRequest(f'path "{path}" does not begin with /', code="invalid_parameter")
        response = await self._caller.call_alone(Request("GET", path))
        try:
            return msgspec.json.decode(response.body)
        except msgspec.DecodeError as error:
            raise BadAnswer(f"answer of {path} is no JSON: {error}") from error

    async def post(self, path: str, body: object = None) -> object:
        """As ``get``, for a ``POST`` of JSON, or of no body, that may be repeated without harm."""
        asked = Request("POST", path)
        if body is not None:
            headers = (("Content-Type", "application/json"),)
            asked = Request("POST", path, headers, msgspec.json.encode(body))
        response = await self._caller.call_alone(asked)
        try:
            return msgspec.json.decode(response.body)
        except msgspec.DecodeError as error:
            raise BadAnswer(f"answer of {path} is no JSON: {error}") from error

    async def close(self) -> None:
        """Ends producers (unflushed messages fail with ``closed``), readers, subscriptions, connections."""
        # Any publish_batch call still pending here was cancelled or will raise the failure itself.
        for (loop, _), batcher in self._batchers.copy().items():
            if loop is asyncio.get_running_loop():
                await batcher.close()
        await self._caller.aclose()


def _partition_of(message: Outgoing, count: int) -> int:
    """Where a node puts it; a message without a key goes by its idempotency key."""
    name = str(message.idempotency_key).encode() if message.key is None else message.key
    return partition_of(to_bytes(name), count)
