"""The asyncio client's entry point."""

import asyncio
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Self, Unpack

import msgspec
from msgspec import UNSET

from sprawl.client import bounds
from sprawl.client.address import Address
from sprawl.client.backend import Delivery
from sprawl.client.caller import Caller
from sprawl.client.credentials import FilePath, resolve_credentials
from sprawl.client.dead_letters import DeadLetters
from sprawl.client.delay import with_delay
from sprawl.client.encryption import Encryption, is_publish_path
from sprawl.client.explain import Explanation, explain_message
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
from sprawl.client.validation import encode_payload, to_bytes
from sprawl.client.worker import Handler, Worker
from sprawl.errors import BadAnswer, InvalidRequest, NotFound, SprawlError


class Client:
    """A client for one Sprawl node or cluster.

    Use it with ``async with``, or call ``close``. It connects on first use, and can be used from
    several event loops and after a fork.

    Args:
        urls: One URL, a comma-separated list or an iterable. Later URLs are used for failover.
        token: Bearer token or JWT, sent with every request.
        ca_file: PEM file of the CAs to trust for ``https``, instead of the system's.
        cert_file: PEM file of a client certificate.
        key_file: PEM file of its private key, unless ``cert_file`` contains it.
        encryption: Keys with which to encrypt and decrypt all payloads end to end.
        timeout_s: Deadline of a call, including retries.
        tries_max: Maximum attempts per call. Each attempt may try every URL.
        answer_timeout_s: Time to wait for a single response.
        rng: Source of backoff jitter.

    Raises:
        InvalidRequest: A URL, the token or a certificate file is invalid.
    """

    def __init__(
        self,
        urls: str | Iterable[str] = "http://localhost:8080",
        *,
        token: str | None = None,
        ca_file: FilePath | None = None,
        cert_file: FilePath | None = None,
        key_file: FilePath | None = None,
        encryption: Encryption | None = None,
        timeout_s: float = bounds.CALL_TIMEOUT_S,
        tries_max: int = bounds.TRIES_MAX,
        answer_timeout_s: float = bounds.ANSWER_TIMEOUT_S,
        rng: random.Random | None = None,
    ) -> None:
        self._credentials = resolve_credentials(token, ca_file, cert_file, key_file)
        self._caller = Caller(
            urls,
            credentials=self._credentials,
            retry=Retry(tries_max=tries_max, timeout_s=timeout_s),
            answer_timeout_s=answer_timeout_s,
            rng=rng or random.SystemRandom(),
        )
        self._encryption = encryption
        self._partitions = Partitions(self._caller)
        self._batchers: dict[tuple[asyncio.AbstractEventLoop, str | None], Producer] = {}

    def __reduce__(self) -> tuple[partial[Self], tuple[list[str]]]:
        """Pickle the settings only, so that a client can be passed to another process."""
        create = partial(
            type(self),
            **asdict(self._credentials),
            encryption=self._encryption,
            timeout_s=self._caller.retry.timeout_s,
            tries_max=self._caller.retry.tries_max,
            answer_timeout_s=self._caller.answer_timeout_s,
        )
        return create, ([address.url for address in self.addresses],)

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The configured nodes, in order."""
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
        data: bytes | str | None = None,
        *,
        json: object = UNSET,
        key: bytes | str | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: int | None = None,
        delay_s: float | None = None,
        at: datetime | str | None = None,
        durability: str | None = None,
        idempotency_key: str | None = None,
        partition: int | None = None,
        if_match: int | None = None,
        tombstone: bool = False,
    ) -> Receipt:
        """Publish one message and wait for its acknowledgement.

        Args:
            topic: Topic name.
            data: Payload. Text is encoded as UTF-8.
            json: A value to send as ``application/json``, instead of ``data``.
            key: Partitioning key. Messages with the same key keep their order.
            headers: Application headers.
            content_type: Media type of the payload.
            ttl_s: Time to live. None or 0 uses the topic's default.
            delay_s: Time until subscriptions get the message, which then ignores key order.
            at: When they get it instead: a datetime with a time zone, or RFC 3339 text.
            durability: ``memory``, ``disk``, ``quorum`` or ``quorum-disk``. None uses the default.
            idempotency_key: Deduplicates the message within the topic's deduplication window.
                Generated if omitted, so that retries are safe.
            partition: Target partition, overriding the key.
            if_match: Append only if this is the partition's last offset.
            tombstone: Send a null value, which deletes ``key`` from a compacted topic.

        Returns:
            The message's position and the durability it reached.

        Raises:
            TypeError: An argument has an unsupported type, or both ``data`` and ``json`` are set.
            TooLarge: The message exceeds a size limit.
            PreconditionFailed: ``if_match`` did not match.
            SprawlError: Any other failure. Its ``outcome`` says whether the message may be stored.
        """
        data, content_type = encode_payload(data, json, content_type, tombstone)
        outgoing = Outgoing(
            data=data,
            key=None if key is None else to_bytes(key, "key"),
            headers=with_delay(headers, delay_s, at),
            content_type=content_type,
            ttl_s=ttl_s,
            idempotency_key=idempotency_key or self._caller.state.next_idempotency_key(),
        )
        if self._encryption is not None and data is not None:
            envelope = self._encryption.encrypt(data, outgoing.key)
            outgoing = msgspec.structs.replace(outgoing, data=envelope)
        if partition is not None or fits_headers(outgoing):
            return await self._publish(topic, outgoing, durability, partition, if_match)
        # The message is sent as a record batch, so the client has to choose the partition.
        partition = _partition_of(
            outgoing, await self._partitions.count(topic), self._partitions.partitioner(topic)
        )
        try:
            return await self._publish(topic, outgoing, durability, partition, if_match)
        except InvalidRequest:
            # The topic may have been recreated with fewer partitions.
            self._partitions.invalidate(topic)
            if not partition or partition < (count := await self._partitions.count(topic)):
                raise
        partition = _partition_of(outgoing, count, self._partitions.partitioner(topic))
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
            partition = _partition_of(
                message, self._partitions.last_known(topic), self._partitions.partitioner(topic)
            )
        leader = self._caller.pool_for(topic, partition)
        return receipt_of(await self._caller.call(request, to=leader), topic)

    async def publish_batch(
        self,
        topic: str,
        messages: Sequence[bytes | str | Outgoing],
        *,
        durability: str | None = None,
    ) -> list[Receipt]:
        """Publish several messages and wait for all of their results.

        Order is preserved within each partition. The batch is not atomic.

        Args:
            topic: Topic name.
            messages: Payloads, or ``Outgoing`` objects for messages with metadata.
            durability: ``memory``, ``disk``, ``quorum`` or ``quorum-disk``. None uses the default.

        Returns:
            One receipt per message, in order.

        Raises:
            TypeError: ``messages`` is a single message or contains a wrong type. Nothing is sent.
            SprawlError: The first failure. Its ``members["results"]`` lists each message's receipt
                or error.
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
                    delay_s=message.delay_s,
                    at=message.at,
                    idempotency_key=message.idempotency_key,
                    tombstone=message.tombstone,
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
                self._caller,
                self._partitions,
                durability=durability,
                logs_failures=False,
                encryption=self._encryption,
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
        """Create a batching producer.

        Args:
            linger_ms: Time that a batch waits for more messages.
            max_batch_bytes: Size at which a batch is sent immediately.
            max_in_flight: Maximum number of pending messages.
            on_full: Whether to ``block``, ``raise`` or ``drop`` at ``max_in_flight``.
            durability: ``memory``, ``disk``, ``quorum`` or ``quorum-disk``. None uses the default.
            compression: ``none``, ``gzip``, ``snappy``, ``lz4`` or ``zstd``.

        Returns:
            A producer, to be used as a context manager.

        Raises:
            InvalidRequest: An option is invalid.
        """
        return Producer(
            self._caller,
            self._partitions,
            linger_ms=linger_ms,
            max_batch_bytes=max_batch_bytes,
            max_in_flight=max_in_flight,
            on_full=on_full,
            durability=durability,
            compression=compression,
            encryption=self._encryption,
        )

    def read(
        self,
        topic: str,
        *,
        from_: str = "earliest",
        partition: int | None = None,
        follow: bool = True,
        limit: int | None = None,
        key: bytes | str | None = None,
        headers: Mapping[str, str] | None = None,
        on_gap: OnGap = "raise",
    ) -> Reader:
        """Create a reader for a topic or pattern.

        Args:
            topic: Topic name, or a pattern such as ``orders.*`` or ``orders.>``.
            from_: ``earliest``, ``latest``, ``offset:N``, ``time:RFC3339``, ``-10m`` or
                ``cursor:C``.
            partition: Read only this partition.
            follow: Wait for new messages instead of stopping at the current end.
            limit: Stop after this many messages.
            key: Return only messages with this key.
            headers: Return only messages with all of these headers.
            on_gap: Whether to ``raise`` or ``skip`` when messages have expired, were lost, or were
                deleted with their topic.

        Returns:
            An iterator over the messages. It sends no request until it is used.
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
            encryption=self._encryption,
        )

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        **options: Unpack[SubscriptionOptions],
    ) -> Subscription:
        """Create a consumer for a subscription (a work queue).

        Args:
            name: Subscription name.
            topics: Topics or patterns with which to create the subscription. If omitted, the
                subscription must exist.
            prefetch: Messages per pull. One further pull runs ahead. 0 pulls one message on demand.
            **options: Settings for a new subscription. See ``SubscriptionOptions``.

        Returns:
            A consumer, to be opened as a context manager and then iterated.

        Raises:
            InvalidRequest: ``prefetch`` is out of range, or options are given without ``topics``.
        """
        return Subscription(
            self._caller,
            name,
            topics=topics,
            prefetch=prefetch,
            options=options,
            encryption=self._encryption,
        )

    def worker(
        self,
        name: str,
        handler: Handler,
        *,
        topics: Sequence[str] | None = None,
        concurrency: int = 1,
        drain_timeout_s: float = bounds.WORKER_DRAIN_S,
        **options: Unpack[SubscriptionOptions],
    ) -> Worker:
        """Create a worker that calls ``handler`` for each message of a subscription.

        A message is acknowledged when the handler returns, and retried on the subscription's
        ``retry`` schedule when it raises. Its lease is extended in the meantime.

        Args:
            name: Subscription name.
            handler: A coroutine function, or a plain function, which runs in a thread.
            topics: Topics or patterns with which to create the subscription if it does not exist.
            concurrency: Maximum number of messages that are leased and handled at once.
            drain_timeout_s: Time that running handlers get to finish when the worker stops.
            **options: See ``SubscriptionOptions``. ``from_`` defaults to ``earliest``.

        Returns:
            A worker. Call its ``run`` method.

        Raises:
            TypeError: ``handler`` is not a function, or an option is unknown.
            InvalidRequest: An option is invalid, or options are given without ``topics``.
        """
        return Worker(
            self.subscription(name),
            self.subscriptions(),
            handler,
            topics=topics,
            concurrency=concurrency,
            drain_timeout_s=drain_timeout_s,
            options=options,
        )

    def dead_letters(self, subscription: str) -> DeadLetters:
        """Return the API that lists, redrives and purges a subscription's dead letters."""
        return DeadLetters(self._caller, subscription)

    async def explain(self, message_id: str, *, subscription: str | None = None) -> Explanation:
        """Find out where a message is stored and what each subscription has done with it.

        Args:
            message_id: The id from its receipt, or its idempotency key.
            subscription: Explain only this subscription.

        Returns:
            The message's tier, replicas, expiry and delivery states.

        Raises:
            NotFound: The message or the subscription does not exist.
            Expired: The message is no longer stored.
        """
        return await explain_message(self._caller, message_id, subscription)

    def subscriptions(self) -> Subscriptions:
        """Return the subscription administration API."""
        return Subscriptions(self._caller)

    def topics(self) -> Topics:
        """Return the topic administration API."""
        return Topics(self._caller, self._partitions)

    async def get(self, path: str) -> object:
        """Send a ``GET`` request to any JSON route.

        Args:
            path: Encoded path and query, such as ``/v1/node``.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if not path.startswith("/"):
            raise InvalidRequest(f'path "{path}" must start with /', code="invalid_parameter")
        response = await self._caller.call_alone(Request("GET", path))
        try:
            return msgspec.json.decode(response.body)
        except msgspec.DecodeError as error:
            raise BadAnswer(f"response from {path} is not valid JSON: {error}") from error

    async def post(self, path: str, body: object = None) -> object:
        """Send a ``POST`` request to a JSON route that is safe to retry.

        Args:
            path: Encoded path and query.
            body: Value to send as JSON, or None for an empty body.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if self._encryption is not None and is_publish_path(path):
            raise InvalidRequest(
                "post() does not encrypt messages; use publish()", code="invalid_parameter"
            )
        request = Request("POST", path)
        if body is not None:
            headers = (("Content-Type", "application/json"),)
            request = Request("POST", path, headers, msgspec.json.encode(body))
        response = await self._caller.call_alone(request)
        try:
            return msgspec.json.decode(response.body)
        except msgspec.DecodeError as error:
            raise BadAnswer(f"response from {path} is not valid JSON: {error}") from error

    async def delete(self, path: str) -> None:
        """Send a ``DELETE`` request to any route.

        Args:
            path: Encoded path and query.

        Raises:
            SprawlError: The request failed.
        """
        try:
            await self._caller.call_alone(Request("DELETE", path))
        except NotFound as error:
            # An earlier attempt may have succeeded without a response.
            if error.outcome == "none":
                raise

    async def close(self) -> None:
        """Close the client with its producers, readers, subscriptions and connections.

        Producers are flushed for up to 10 seconds. Messages still pending after that fail with
        ``Closed``, and a warning is logged.
        """
        # Any publish_batch call still pending here was cancelled or will raise the failure itself.
        for (loop, _), batcher in self._batchers.copy().items():
            if loop is asyncio.get_running_loop():
                await batcher.close()
        await self._caller.aclose()


def _partition_of(message: Outgoing, count: int, partitioner: str) -> int:
    """Return the partition a node would choose: by key, otherwise by idempotency key."""
    if message.key is None:
        return partition_of(str(message.idempotency_key).encode(), count)
    return partition_of(to_bytes(message.key), count, partitioner)
