"""The asyncio client's entry point."""

import asyncio
import random
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Self, Unpack

import msgspec
from msgspec import UNSET

from sprawl.client import bounds
from sprawl.client._jobs import Promotion, promote_message
from sprawl.client._values import TextLike
from sprawl.client.address import Address
from sprawl.client.backend import Delivery
from sprawl.client.caller import Caller
from sprawl.client.cancellation import Cancellation, cancel_message
from sprawl.client.credentials import (
    DEFAULT_URL,
    FilePath,
    options_from_env,
    reject_ignored_url,
    resolve_credentials,
)
from sprawl.client.dead_letters import DeadLetters
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds, to_whole_seconds
from sprawl.client.encryption import Encryption, is_publish_path
from sprawl.client.explain import Explanation, explain_message
from sprawl.client.final_failure import FailureHook, FinalFailures
from sprawl.client.job_batches import (
    Job,
    JobBatch,
    JobBatches,
    JobBatchStatus,
    OnFailure,
    submit_batch,
)
from sprawl.client.job_runner import JobRunner
from sprawl.client.job_status import JobQuery, JobStatus
from sprawl.client.job_steps import JobSteps, OutputEvent
from sprawl.client.job_timeline import SignalReceipt, TimelineEntry
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.outage_log import retry_during_outage
from sprawl.client.partitions import Partitions
from sprawl.client.producer import OnFull, Producer, TracedProducer
from sprawl.client.publish import (
    batch_receipts,
    prepare_batch,
)
from sprawl.client.publisher import Publisher, PublishOptions
from sprawl.client.reader import OnGap, Reader
from sprawl.client.replacement import OnDuplicate, replacement_headers
from sprawl.client.replies import REPLY_HEADER, Replies, ReplyAddress, no_reply_error
from sprawl.client.retry import DEFAULT_TRIES_MAX, Retry
from sprawl.client.schedules import Schedules
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionOptions, Subscriptions
from sprawl.client.tickets import Ticket, issue_ticket
from sprawl.client.token_source import Token
from sprawl.client.topics import Topics
from sprawl.client.tracing import Tracing
from sprawl.client.transaction import Transaction
from sprawl.client.urls import id_of
from sprawl.client.worker import Handler, Worker, WorkerTopics
from sprawl.errors import InvalidRequest, SprawlError


class Client:
    """A client for one Sprawl node or cluster.

    Use it with ``async with``, or call ``close``. It connects on first use, and can be used from
    several event loops and after a fork.

    Args:
        urls: One URL, a comma-separated list or an iterable. Later URLs are used for failover.
        token: Bearer token or JWT, sent with every request. A ``Path`` is reread, and a function
            is called again, as the token expires.
        ca_file: PEM file of the CAs to trust for ``https``, instead of the system's.
        cert_file: PEM file of a client certificate.
        key_file: PEM file of its private key, unless ``cert_file`` contains it.
        proxy: URL of an HTTP proxy that allows CONNECT. Overrides ``HTTPS_PROXY`` and ``NO_PROXY``.
        encryption: Keys with which to encrypt and decrypt all payloads end to end.
        timeout_s: Deadline of a call, including retries.
        tries_max: Maximum attempts per call, unlimited by default. Each may try every URL.
        answer_timeout_s: Time to wait for a single response.
        tracer_provider: OpenTelemetry provider to use instead of the global one.
        rng: Source of backoff jitter.

    Raises:
        InvalidRequest: A URL, the token or a certificate file is invalid.
    """

    def __init__(
        self,
        urls: str | Iterable[str] = DEFAULT_URL,
        *,
        token: Token | None = None,
        ca_file: FilePath | None = None,
        cert_file: FilePath | None = None,
        key_file: FilePath | None = None,
        proxy: str | None = None,
        encryption: Encryption | None = None,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        tries_max: int | None = None,
        answer_timeout_s: Seconds = bounds.ANSWER_TIMEOUT_S,
        tracer_provider: object = None,
        rng: random.Random | None = None,
    ) -> None:
        reject_ignored_url(urls)
        self._credentials = resolve_credentials(token, ca_file, cert_file, key_file, proxy)
        if tries_max is None:
            tries_max = DEFAULT_TRIES_MAX.get()
        self._caller = Caller(
            urls,
            credentials=self._credentials,
            retry=Retry(tries_max=tries_max, timeout_s=to_seconds(timeout_s)),
            answer_timeout_s=to_seconds(answer_timeout_s),
            rng=rng or random.SystemRandom(),
        )
        self._encryption = encryption
        self._partitions = Partitions(self._caller)
        self._publisher = Publisher(self._caller, self._partitions, encryption)
        self._replies = Replies(self._caller, encryption)
        self._tracing = Tracing(tracer_provider, self._caller)
        self._batchers: dict[tuple[asyncio.AbstractEventLoop, str | None], Producer] = {}

    def __reduce__(self) -> tuple[partial[Self], tuple[list[str]]]:
        """Pickle the settings only, so that a client can be passed to another process."""
        create = partial(
            type(self),
            **self._credentials.to_options(),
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

    @classmethod
    def from_env(cls, **options: Any) -> Self:
        """Create a client from ``SPRAWL_URL`` and ``SPRAWL_TOKEN`` or ``SPRAWL_TOKEN_FILE``.

        ``SPRAWL_CA_FILE``, ``SPRAWL_CERT_FILE``, ``SPRAWL_KEY_FILE`` and ``SPRAWL_PROXY`` are
        read too.

        Args:
            **options: Arguments of ``Client``, which take precedence over the environment.
        """
        return cls(**options_from_env() | options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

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
        address, message_id = ReplyAddress(topic), None
        try:
            async with asyncio.timeout(seconds):
                receipt = await self.publish(
                    topic,
                    data,
                    json=json,
                    key=key,
                    headers={**(headers or {}), REPLY_HEADER: address.header},
                    content_type=content_type,
                    ttl_s=ttl_s,
                )
                message_id = receipt.id
                return await self._replies.receive(address)
        except TimeoutError:
            raise no_reply_error(topic, seconds, message_id) from None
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
        deliveries: list[Delivery | SprawlError] = []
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

    def _batcher(self, durability: str | None) -> Producer:
        """Return the producer that ``publish_batch`` uses on the running loop."""
        key = (asyncio.get_running_loop(), durability)
        if key not in self._batchers:
            for other in list(self._batchers):
                if other[0].is_closed():
                    self._batchers.pop(other, None)
            self._batchers[key] = self._create_producer(
                Producer, durability=durability, logs_failures=False
            )
        return self._batchers[key]

    def transaction(self, *, idempotency_key: TextLike | None = None) -> Transaction:
        """Create a transaction, which stores messages in any topics together or not at all.

        Call its ``publish`` method inside ``async with``. The messages are sent when the block ends,
        and discarded if it raises. Leaving the block raises ``SprawlError`` if the commit fails;
        the error's ``outcome`` says whether the transaction may have committed.

        Args:
            idempotency_key: Deduplicates the transaction within the longest deduplication window
                of its topics. Generated if omitted, so that retries are safe.

        Returns:
            A context manager. After the block, its ``receipts`` has one receipt per message.
        """
        return Transaction(self._publisher, self._tracing, idempotency_key)

    async def submit_batch(
        self,
        batch_id: str,
        *,
        subscription: str,
        jobs: Sequence[Job | JobBatch],
        then: Job | None = None,
        on_failure: OnFailure = "hold",
    ) -> JobBatchStatus:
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
        batch = JobBatch(jobs, then, subscription, on_failure)
        return await submit_batch(self._publisher, self._tracing, batch_id, batch)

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
        spans = self._tracing.spans
        producer = self._create_producer(
            Producer if spans is None else TracedProducer,
            linger_ms=linger_ms,
            max_batch_bytes=max_batch_bytes,
            max_in_flight=max_in_flight,
            on_full=on_full,
            durability=durability,
            compression=compression,
        )
        if spans is not None and isinstance(producer, TracedProducer):
            producer.spans = spans
        return producer

    def _create_producer(self, kind: type[Producer], **options: Any) -> Producer:
        return kind(self._caller, self._partitions, encryption=self._encryption, **options)

    def read(
        self,
        topic: str,
        *,
        from_: str = "earliest",
        partition: int | None = None,
        follow: bool = True,
        limit: int | None = None,
        key: bytes | TextLike | None = None,
        headers: Mapping[str, TextLike] | None = None,
        on_gap: OnGap = "raise",
        wait_for_topic: bool = False,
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
            wait_for_topic: Treat a topic that does not exist yet as empty, instead of raising
                ``NotFound``.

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
            wait_for_topic=wait_for_topic,
            encryption=self._encryption,
        )

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> Subscription:
        """Create a consumer for a subscription (a work queue).

        Args:
            name: Subscription name.
            topics: Topics or patterns with which to create the subscription. If omitted, the
                subscription must exist.
            prefetch: Messages per pull. One further pull runs ahead. 0 pulls one message on demand.
            worker_name: Name in the subscription's list of workers. The default is ``host:pid``.
            outage_timeout_s: Time to retry an unreachable cluster. None waits indefinitely.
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
            worker_name=worker_name,
            outage_retry=retry_during_outage(
                self._caller.retry, name, to_seconds(outage_timeout_s)
            ),
            options=options,
            encryption=self._encryption,
        )

    def worker(
        self,
        name: str | Sequence[str],
        handler: Handler,
        *,
        topics: WorkerTopics | None = None,
        concurrency: int = 1,
        max_prefetch: int = bounds.WORKER_PREFETCH_MAX,
        timeout_s: Seconds | None = None,
        drain_timeout_s: Seconds = bounds.WORKER_DRAIN_S,
        update: bool = False,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        on_final_failure: FailureHook | None = None,
        keep_traceback: bool = False,
        store_results: bool = False,
        **options: Unpack[SubscriptionOptions],
    ) -> Worker:
        """Create a worker that calls ``handler`` for each message of a subscription.

        A message is acknowledged when the handler returns, and retried on the subscription's
        ``retry`` schedule when it raises. Its lease is extended in the meantime.

        Args:
            name: Subscription name, or several in order of priority, highest first.
            handler: A coroutine function, or a plain function, which runs in a thread.
            topics: Topics or patterns with which to create the subscription if it does not exist.
                For several subscriptions, a mapping from their names to such lists.
            concurrency: Maximum number of messages that are handled at once.
            max_prefetch: Maximum number of further messages to lease from each subscription. The
                worker prefetches only what it expects to start within three round trips.
            timeout_s: Time after which a running handler fails its attempt. One that keeps running
                can overlap the next attempt, but can no longer settle its message.
            drain_timeout_s: Time that running handlers get to finish when the worker stops.
            update: Apply ``topics`` and ``options`` to an existing subscription if they differ.
                Otherwise the worker logs the difference and uses the stored settings.
            worker_name: Name in the subscription's list of workers. The default is ``host:pid``.
            outage_timeout_s: Time to retry an unreachable cluster. None waits indefinitely.
            on_final_failure: Called with the message and the exception when an attempt makes the
                message a dead letter. A coroutine function, or a plain one, which runs in a thread.
            keep_traceback: Append the innermost frames of that exception to the dead letter's reason.
            store_results: Keep what the handler returns, up to 1 MiB, in the subscription's history.
            **options: See ``SubscriptionOptions``. ``from_`` defaults to ``earliest``, and
                ``history`` to true.

        Returns:
            A worker. Call its ``run`` method.

        Raises:
            TypeError: ``handler`` is not a function, or an option is unknown.
            InvalidRequest: An option is invalid, or options are given without ``topics``.
        """
        return Worker(
            [
                self.subscription(one, worker_name=worker_name, outage_timeout_s=outage_timeout_s)
                for one in ([name] if isinstance(name, str) else name)
            ],
            self.subscriptions(),
            handler,
            topics=topics,
            concurrency=concurrency,
            max_prefetch=max_prefetch,
            drain_timeout_s=to_seconds(drain_timeout_s),
            options=options,
            update=update,
            runner=JobRunner(
                self._replies, self._tracing, to_seconds(timeout_s), stores_results=store_results
            ),
            final_failures=FinalFailures(
                self.subscriptions(), on_final_failure, keeps_traceback=keep_traceback
            )
            if on_final_failure is not None or keep_traceback
            else None,
        )

    def dead_letters(self, subscription: str) -> DeadLetters:
        """Return the API that lists, redrives and purges a subscription's dead letters."""
        return DeadLetters(self._caller, subscription)

    async def status(
        self, job: Receipt | TextLike, *, subscription: str | None = None, topic: str | None = None
    ) -> JobStatus:
        """Get a job's state, attempts, error and progress.

        Args:
            job: Its receipt, or any of its ids. An id that was used again means the newest job.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.

        Returns:
            The job's status in one subscription.

        Raises:
            Conflict: Several subscriptions deliver it, and none is named.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        return await JobQuery(self._caller, job, subscription, topic).status()

    async def wait(
        self,
        job: Receipt | TextLike,
        *,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> JobStatus:
        """Wait until a job is final, whatever its outcome. Its subscription must keep a history.

        All calls of ``wait`` and ``result`` share a few connections.

        Args:
            job: Its receipt, or any of its ids.
            timeout_s: Time to wait, including the job's retries.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            The job's status. It is ``final``, unless it is that of a held job batch.

        Raises:
            Timeout: It has not finished in time. It may still do so.
            Conflict: Its subscription keeps no history, or the id or the subscription is ambiguous.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        query = JobQuery(self._caller, job, subscription, topic, wait_for_publish)
        return await query.wait(to_seconds(timeout_s))

    async def result(
        self,
        job: Receipt | TextLike,
        *,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> Any:
        """Wait for a job to finish, and return its result. Its subscription must keep a history.

        Args:
            job: Its receipt, or any of its ids.
            timeout_s: Time to wait, including the job's retries.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            The handler's result: bytes unchanged, and any other value as decoded JSON.

        Raises:
            HandlerFailed: The job was dead-lettered, cancelled or skipped, or its result is an
                error. See ``members["state"]``.
            Timeout: It has not finished in time. It may still do so.
            Conflict: The job was acknowledged without a result (code ``result_not_stored``), its
                subscription keeps no history, or the id or the subscription is ambiguous.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        query = JobQuery(self._caller, job, subscription, topic, wait_for_publish)
        return await query.result(to_seconds(timeout_s), self._replies.decode)

    async def signal(
        self,
        job: Receipt | TextLike,
        name: str,
        value: object = None,
        *,
        id: TextLike | None = None,  # noqa: A002
        subscription: str | None = None,
        topic: str | None = None,
    ) -> SignalReceipt:
        """Send a signal to a job. It is stored until one of the job's waits receives it.

        Args:
            job: Its receipt, or any of its ids.
            name: The name that the job waits for.
            value: Bytes or a JSON value. It is encrypted like a result.
            id: A job stores one signal with each id. The default is a new one for each call.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the job's id only in this topic.

        Returns:
            The job's broker id, and whether it already had a signal with this ``id``.

        Raises:
            Conflict: The job has finished (code ``job_finished``), or its id is ambiguous.
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client is neither the job's publisher nor one of its consumers.
        """
        steps = JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.signal(name, value, id)

    async def timeline(
        self,
        job: Receipt | TextLike,
        *,
        values: bool = False,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> list[TimelineEntry]:
        """List a job's steps, waits, signals and children, oldest first.

        Args:
            job: Its receipt, or any of its ids.
            values: Include the decoded values. A stored error becomes a ``HandlerFailed`` value.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.

        Returns:
            All entries except the job's output.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.timeline(has_values=values)

    def output(
        self,
        job: Receipt | TextLike,
        *,
        after: int = 0,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> AsyncIterator[OutputEvent]:
        """Follow a job's output until the job ends. It resumes after a lost connection.

        Args:
            job: Its receipt, or any of its ids.
            after: Continue after the event with this id.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            An iterator over the job's writes and discards. Its last event is ``end``.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = JobSteps(self._caller, self._replies, job, subscription, topic)
        return steps.output(after, wait_for_publish)

    async def output_url(
        self,
        job: Receipt | TextLike,
        *,
        ttl_s: WholeSeconds = 3600,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> str:
        """Return a URL with which a browser's ``EventSource`` follows one job's output.

        Args:
            job: Its receipt, or any of its ids.
            ttl_s: Time for which the URL can connect and reconnect, at most a week.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.
            wait_for_publish: Accept a job that does not exist yet, for which the browser then
                waits. The default is true for an id that the outbox has generated.

        Returns:
            A URL of one of this client's nodes. With authentication, it contains a ticket.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.output_url(to_whole_seconds(ttl_s), wait_for_publish)

    async def explain(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> Explanation:
        """Find out where a message is stored and what each subscription has done with it.

        Args:
            message_id: Its receipt, its id, or its idempotency key.
            subscription: Explain only this subscription.
            topic: Match the id only in this topic.

        Returns:
            The message's tier, replicas, expiry and delivery states.

        Raises:
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await explain_message(self._caller, id_of(message_id), subscription, topic)

    async def cancel(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
        dry_run: bool = False,
    ) -> Cancellation:
        """Cancel a waiting message, or tell the worker of a running one to stop.

        Args:
            message_id: Its receipt, its id, or its idempotency key, which can then be reused.
            subscription: Cancel it only in this subscription.
            topic: Match the id only in this topic.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The result in each subscription. It is false if the job has finished in any of them, or
            is ``stopping`` and may still finish.

        Raises:
            Conflict: The idempotency key matches several messages, so none was cancelled.
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await cancel_message(self._caller, message_id, subscription, topic, dry_run=dry_run)

    async def promote(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> Promotion:
        """Make a delayed or retrying message due now.

        Args:
            message_id: Its receipt, its id, or its idempotency key.
            subscription: Promote it only in this subscription.
            topic: Match the id only in this topic.

        Returns:
            The result in each subscription. It is false if the message was delayed in none.

        Raises:
            Conflict: The idempotency key matches several messages, so none was promoted.
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await promote_message(self._caller, id_of(message_id), subscription, topic)

    async def create_ticket(
        self, topics: Sequence[str], *, subscription: str | None = None, ttl_s: WholeSeconds = 60
    ) -> Ticket:
        """Issue a ticket with which a browser can read topics without this client's credential.

        Args:
            topics: Topics or patterns that the ticket may read.
            subscription: Also allow streaming this subscription. ``topics`` must cover its topics.
            ttl_s: Time for which the ticket can open streams, at most 3,600 seconds.

        Returns:
            The ticket and its expiry.

        Raises:
            NotAllowed: This client may not read the topics.
            NotAvailable: Authentication is off, so no ticket is needed.
        """
        return await issue_ticket(self._caller, topics, subscription, ttl_s)

    def job_batches(self) -> JobBatches:
        """Return the API that follows and cancels job batches."""
        return JobBatches(self._caller)

    def schedules(self) -> Schedules:
        """Return the schedule administration API."""
        return Schedules(self._caller, self._encryption)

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
        return await self._caller.call_json("GET", path, None, object)

    async def post(self, path: str, body: object = None) -> object:
        """Send a ``POST`` request to a JSON route that is safe to retry.

        A publish or a transaction under ``/v1`` gets an idempotency key.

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
        needs_key = path.startswith("/v1/") and is_publish_path(path)
        key = self._caller.state.next_idempotency_key() if needs_key else ""
        return await self._caller.call_json("POST", path, body, object, idempotency_key=key)

    async def put(self, path: str, body: object = None) -> object:
        """Send a ``PUT`` request to any JSON route.

        Args:
            path: Encoded path and query.
            body: Value to send as JSON, or None for an empty body.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if self._encryption is not None and path.startswith("/v1/job-batches/"):
            raise InvalidRequest(
                "put() does not encrypt jobs; use submit_batch()", code="invalid_parameter"
            )
        return await self._caller.call_json("PUT", path, body, object)

    async def delete(self, path: str) -> None:
        """Send a ``DELETE`` request to any route.

        Args:
            path: Encoded path and query.

        Raises:
            SprawlError: The request failed.
        """
        await self._caller.delete(path)

    async def close(self) -> None:
        """Close the client with its producers, readers, subscriptions and connections.

        Producers are flushed for up to 10 seconds. Messages still pending after that fail with
        ``Closed``, and a warning is logged.
        """
        # Any publish_batch call still pending here was cancelled or will raise the failure itself.
        for (loop, _), batcher in self._batchers.copy().items():
            if loop is asyncio.get_running_loop():
                await batcher.abort()
        await self._caller.aclose()
