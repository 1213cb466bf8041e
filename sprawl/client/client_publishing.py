"""The methods of the asyncio client that publish messages."""

import asyncio
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import msgspec
from msgspec import UNSET

from sprawl.client import bounds, lazy
from sprawl.client._values import TextLike
from sprawl.client.client_base import ClientBase
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.publish import (
    batch_receipts,
    prepare_batch,
)
from sprawl.client.publisher import PublishOptions
from sprawl.client.replacement import OnDuplicate, replacement_headers
from sprawl.errors import InvalidRequest, SprawlError


class PublishingMethods(ClientBase):
    """Publishes messages singly, in batches and in transactions."""

    async def publish(
        self,
        topic: str,
        data: bytes | str | None = None,
        *,
        json: object = UNSET,
        key: bytes | TextLike | None = None,
        headers: Mapping[str, TextLike | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: WholeSeconds | None = None,
        delay_s: Seconds | None = None,
        at: datetime | str | None = None,
        durability: str | None = None,
        idempotency_key: TextLike | None = None,
        partition: int | None = None,
        if_match: int | None = None,
        tombstone: bool = False,
        use_reserve: bool = False,
        on_duplicate: OnDuplicate = "keep",
        max_delay_s: Seconds | None = None,
        request_id: TextLike | None = None,
        continues: str | None = None,
    ) -> Receipt:
        """Publish one message and wait for its acknowledgement.

        Payloads, keys and header values are bytes, text or another ``TextLike``. Other types,
        including ``int``, raise ``TypeError``. ``json`` accepts Pydantic models (with their
        aliases), dataclasses, datetimes, UUIDs and decimals. NaN and infinity become ``null``.

        Only this method and ``outbox.add`` can replace a job.

        Args:
            topic: Topic name.
            data: Payload. Text is encoded as UTF-8.
            json: A value to send as ``application/json``, instead of ``data``.
            key: Partitioning key. Messages with the same key keep their order.
            headers: Application headers.
            content_type: Media type of the payload.
            ttl_s: Time to live. None or 0 uses the topic's default.
            delay_s: Time until subscriptions get the message. Key order applies from then on.
            at: When they get it instead: a datetime with a time zone, or RFC 3339 text.
            durability: ``memory``, ``disk``, ``quorum`` or ``quorum-disk``. None uses the default.
            idempotency_key: Deduplicates the message within the topic's deduplication window.
                Generated if omitted, so that retries are safe.
            partition: Target partition, overriding the key.
            if_match: Append only if this is the partition's last offset.
            tombstone: Send a null value, which deletes ``key`` from a compacted topic.
            use_reserve: Accept the message up to 99% of the disk limit, instead of 95%. For a
                consumer that must publish before it can acknowledge.
            on_duplicate: ``replace`` makes the message replace the waiting job with its
                ``idempotency_key``, and restarts the delay. ``keep`` keeps the first message.
            max_delay_s: With ``replace``, the longest total delay over all replacements.
            request_id: With ``replace``, identifies a repeat of this call, which then replaces
                nothing. Generated if omitted, so that retries are safe.
            continues: The broker id of a message that this consumer publishes again, with the same
                ``sprawl-job-id`` header. The job then keeps its publisher.

        Returns:
            The message's position and the durability it reached.

        Raises:
            TypeError: An argument has an unsupported type, or both ``data`` and ``json`` are set.
            TooLarge: The message exceeds a size limit.
            PreconditionFailed: ``if_match`` did not match.
            SprawlError: Any other failure. Its ``outcome`` says whether the message may be stored.
        """
        replacement = replacement_headers(on_duplicate, max_delay_s, request_id, idempotency_key)
        options = PublishOptions(
            durability, partition, if_match, use_reserve, replacement, continues
        )
        return await self._publisher.publish_new(
            topic, options, self._tracing,
            data, json, key, headers, content_type, ttl_s, delay_s, at, idempotency_key, tombstone,
        )  # fmt: skip

    async def request(
        self,
        topic: str,
        data: bytes | str | None = None,
        *,
        json: object = UNSET,
        key: bytes | TextLike | None = None,
        headers: Mapping[str, TextLike | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: WholeSeconds | None = None,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
    ) -> Any:
        """Publish a message, and return what a worker's handler returns for it.

        Args:
            topic: Topic name.
            data: Payload. Text is encoded as UTF-8.
            json: A value to send as ``application/json``, instead of ``data``.
            key: Partitioning key. Messages with the same key keep their order.
            headers: Application headers.
            content_type: Media type of the payload.
            ttl_s: Time after which the message expires if no worker has taken it.
            timeout_s: Time to wait for the reply, including the publish.

        Returns:
            The handler's result: bytes unchanged, and any other value as decoded JSON.

        Raises:
            HandlerFailed: The handler raised an exception, timed out or called ``term``.
            Timeout: No reply arrived in time. ``members["id"]`` is the message's id, if known.
            SprawlError: The publish failed.
        """
        seconds = to_seconds(timeout_s)
        if not seconds > 0:
            raise InvalidRequest(
                f"timeout_s must be greater than 0, not {seconds}", code="invalid_parameter"
            )
        if self._encryption is not None:
            self._encryption.check_consumer()
        address, message_id = lazy.replies.ReplyAddress(topic), None
        try:
            async with asyncio.timeout(seconds):
                receipt = await self.publish(
                    topic,
                    data,
                    json=json,
                    key=key,
                    headers={**(headers or {}), lazy.replies.REPLY_HEADER: address.header},
                    content_type=content_type,
                    ttl_s=ttl_s,
                )
                message_id = receipt.id
                return await self._replies.receive(address)
        except TimeoutError:
            raise lazy.replies.no_reply_error(topic, seconds, message_id) from None
        except SprawlError as error:
            error.may_be_done = error.may_be_done or message_id is not None
            raise

    async def publish_batch(
        self,
        topic: str,
        messages: Sequence[bytes | str | Outgoing],
        *,
        durability: str | None = None,
    ) -> list[Receipt]:
        """Publish several messages and wait for all of their results.

        Order is preserved within each partition. The batch is not atomic.

        A message that is too large for the topic, or that reuses an idempotency key with different
        content, fails alone. Like a producer, this call retries a batch for 120 s, whatever the
        client's ``timeout_s`` is.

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
        prepared = prepare_batch(messages)
        if (spans := self._tracing.spans) is None:
            return await self._publish_batch(topic, prepared, durability)
        prepared = [
            msgspec.structs.replace(m, headers=spans.create(topic, m.headers, m.idempotency_key))
            for m in prepared
        ]
        with spans.send_batch(topic, [message.headers for message in prepared]):
            return await self._publish_batch(topic, prepared, durability)

    async def _publish_batch(
        self, topic: str, messages: list[Outgoing], durability: str | None
    ) -> list[Receipt]:
        producer = self._batcher(durability)
        deliveries: list[lazy.backend.Delivery | SprawlError] = []
        for message in messages:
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

    def _batcher(self, durability: str | None) -> lazy.producer.Producer:
        """Return the producer that ``publish_batch`` uses on the running loop."""
        key = (asyncio.get_running_loop(), durability)
        if key not in self._batchers:
            for other in list(self._batchers):
                if other[0].is_closed():
                    self._batchers.pop(other, None)
            self._batchers[key] = self._create_producer(
                lazy.producer.Producer, durability=durability, logs_failures=False
            )
        return self._batchers[key]

    def transaction(
        self, *, idempotency_key: TextLike | None = None
    ) -> lazy.transaction.Transaction:
        """Create a transaction, which stores messages in any topics together or not at all.

        Call its ``publish`` method inside ``async with``. The messages are sent when the block ends,
        and discarded if it raises. Leaving the block raises ``SprawlError`` if the commit fails;
        the error's ``outcome`` says whether the transaction may have committed.

        Header values must be UTF-8.

        Args:
            idempotency_key: Deduplicates the transaction within the longest deduplication window
                of its topics. Generated if omitted, so that retries are safe.

        Returns:
            A context manager. After the block, its ``receipts`` has one receipt per message.
        """
        return lazy.transaction.Transaction(self._publisher, self._tracing, idempotency_key)

    async def submit_batch(
        self,
        batch_id: str,
        *,
        subscription: str,
        jobs: Sequence[lazy.job_batches.Job | lazy.job_batches.JobBatch],
        then: lazy.job_batches.Job | None = None,
        on_failure: lazy.job_batches.OnFailure = "hold",
    ) -> lazy.job_batches.JobBatchStatus:
        """Publish a job batch: all of ``jobs`` or none, and ``then`` once they have finished.

        Args:
            batch_id: Its name. Submitting the same job batch again has no effect, even if it was
                cancelled. To run it again, delete it first.
            subscription: The existing subscription that runs ``jobs``.
            jobs: Its members. A ``JobBatch`` among them finishes when its own final job has.
            then: The final job, which is published exactly once, with the counts as headers.
            on_failure: Whether a dead or lost member will ``hold`` the final job, let the job batch
                ``continue``, or ``cancel`` the other members.

        Returns:
            Its progress.

        Raises:
            Conflict: Another job batch has this id.
            NotFound: The subscription does not exist.
            InvalidRequest: A job is invalid, or the subscription does not read its topic.
            TooLarge: It exceeds a limit, such as 10,000 members. Nothing was stored.
        """
        batch = lazy.job_batches.JobBatch(jobs, then, subscription, on_failure)
        return await lazy.job_batches.submit_batch(self._publisher, self._tracing, batch_id, batch)

    def producer(
        self,
        *,
        linger_ms: float = bounds.PRODUCER_LINGER_MS,
        max_batch_bytes: int = bounds.PRODUCER_BATCH_BYTES,
        max_in_flight: int = bounds.PRODUCER_IN_FLIGHT_MAX,
        on_full: lazy.producer.OnFull = "block",
        durability: str | None = None,
        compression: str = "none",
    ) -> lazy.producer.Producer:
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
        spans = self._tracing.spans
        producer = self._create_producer(
            lazy.producer.Producer if spans is None else lazy.producer.TracedProducer,
            linger_ms=linger_ms,
            max_batch_bytes=max_batch_bytes,
            max_in_flight=max_in_flight,
            on_full=on_full,
            durability=durability,
            compression=compression,
        )
        if spans is not None and isinstance(producer, lazy.producer.TracedProducer):
            producer.spans = spans
        return producer

    def _create_producer(
        self, kind: type[lazy.producer.Producer], **options: Any
    ) -> lazy.producer.Producer:
        return kind(self._caller, self._partitions, encryption=self._encryption, **options)
