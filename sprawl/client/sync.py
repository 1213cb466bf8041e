"""``sprawl.client.sync`` is the blocking form of ``sprawl.client``.

It has the same classes and methods without ``await``, and its objects can be shared between
threads. Each ``Client`` runs an asyncio client on a private event loop in a daemon thread, so
Python issues a ``DeprecationWarning`` when the process forks. Frequent calls to ``publish`` bypass
that thread, on up to four more connections per node.

The client works after ``gevent.monkey.patch_all()`` with gevent 21.1 or later, and under gunicorn's
gevent worker with or without ``--preload``. A call suspends only its greenlet, and
``gevent.Timeout`` cancels it. Plain handlers and token functions run as greenlets, and can use
Django's ORM. Leases are extended even while a greenlet does not yield. eventlet is not supported.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Self, Unpack

from msgspec import UNSET

from sprawl.client import bounds, lazy
from sprawl.client._exports import lazy_exports
from sprawl.client._threads import is_gevent_patched
from sprawl.client._values import TextLike
from sprawl.client.background import BackgroundLoop
from sprawl.client.client import Client as AsyncClient
from sprawl.client.credentials import DEFAULT_URL, FilePath, options_from_env
from sprawl.client.durations import Seconds, WholeSeconds
from sprawl.client.encryption import Encryption
from sprawl.client.message import Message, Outgoing, Receipt
from sprawl.client.publisher import PublishOptions
from sprawl.client.replacement import OnDuplicate, replacement_headers
from sprawl.client.sync_methods import blocking, blocking_iterator
from sprawl.client.sync_publisher import BlockingPublisher
from sprawl.client.token_source import Token
from sprawl.errors import Closed, SprawlError

if TYPE_CHECKING:
    from sprawl.client.job_batches import Job, JobBatch
    from sprawl.client.stopping import JobStopped
    from sprawl.client.sync_dead_letters import DeadLetters
    from sprawl.client.sync_job_batches import JobBatches
    from sprawl.client.sync_producer import Delivery, Producer
    from sprawl.client.sync_reader import Reader
    from sprawl.client.sync_schedules import Schedules
    from sprawl.client.sync_subscription import LeasedMessage, Subscription, Subscriptions
    from sprawl.client.sync_topics import Topics
    from sprawl.client.transaction import BlockingTransaction as Transaction
else:
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "DeadLetters": "sprawl.client.sync_dead_letters:DeadLetters",
            "Delivery": "sprawl.client.sync_producer:Delivery",
            "Job": "sprawl.client.job_batches:Job",
            "JobBatch": "sprawl.client.job_batches:JobBatch",
            "JobBatches": "sprawl.client.sync_job_batches:JobBatches",
            "JobStopped": "sprawl.client.stopping:JobStopped",
            "LeasedMessage": "sprawl.client.sync_subscription:LeasedMessage",
            "Producer": "sprawl.client.sync_producer:Producer",
            "Reader": "sprawl.client.sync_reader:Reader",
            "Schedules": "sprawl.client.sync_schedules:Schedules",
            "Subscription": "sprawl.client.sync_subscription:Subscription",
            "Subscriptions": "sprawl.client.sync_subscription:Subscriptions",
            "Topics": "sprawl.client.sync_topics:Topics",
            "Transaction": "sprawl.client.transaction:BlockingTransaction",
        },
    )

__all__ = [
    "Client",
    "DeadLetters",
    "Delivery",
    "Encryption",
    "Job",
    "JobBatch",
    "JobBatches",
    "JobStopped",
    "LeasedMessage",
    "Message",
    "Outgoing",
    "Producer",
    "Reader",
    "Receipt",
    "Schedules",
    "SprawlError",
    "Subscription",
    "Subscriptions",
    "Topics",
    "Transaction",
]


class Client:
    """A blocking, thread-safe client for one Sprawl node or cluster.

    Use it in a ``with`` block, or call ``close``. It remains usable after a fork.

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
    ) -> None:
        client = AsyncClient(
            urls,
            token=token,
            ca_file=ca_file,
            cert_file=cert_file,
            key_file=key_file,
            proxy=proxy,
            encryption=encryption,
            timeout_s=timeout_s,
            tries_max=tries_max,
            answer_timeout_s=answer_timeout_s,
            tracer_provider=tracer_provider,
        )
        self.__setstate__(client)

    def __getstate__(self) -> AsyncClient:
        return self._client

    def __setstate__(self, client: AsyncClient) -> None:
        if is_gevent_patched():
            lazy.load_all()  # An import can take gevent's locks, which the loop's thread must not.
        self._client = self._api = client
        self._loop = BackgroundLoop(client)
        self._publisher = BlockingPublisher(client._publisher, self._loop)  # noqa: SLF001
        self._tracing = client._tracing  # noqa: SLF001

    @classmethod
    def from_env(cls, **options: Any) -> Self:
        """Create a client from ``SPRAWL_URL`` and ``SPRAWL_TOKEN`` or ``SPRAWL_TOKEN_FILE``.

        ``SPRAWL_CA_FILE``, ``SPRAWL_CERT_FILE``, ``SPRAWL_KEY_FILE`` and ``SPRAWL_PROXY`` are
        read too.

        Args:
            **options: Arguments of ``Client``, which take precedence over the environment.
        """
        return cls(**options_from_env() | options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def publish(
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
        spans, publisher = self._tracing.spans, self._publisher
        replacement = replacement_headers(on_duplicate, max_delay_s, request_id, idempotency_key)
        options = PublishOptions(
            durability, partition, if_match, use_reserve, replacement, continues
        )

        def send(headers: Mapping[str, TextLike | bytes] | None) -> Receipt:
            message = publisher.prepare(
                data, json, key, headers, content_type, ttl_s, delay_s, at,
                idempotency_key or publisher.new_idempotency_key(), tombstone,
            )  # fmt: skip
            return publisher.publish(topic, message, options)

        if spans is None:
            return send(headers)
        with spans.send(topic, headers, idempotency_key) as (span, traced_headers):
            return spans.record_receipt(span, send(traced_headers))

    def transaction(
        self, *, idempotency_key: TextLike | None = None
    ) -> lazy.transaction.BlockingTransaction:
        """Create a transaction, which stores messages in any topics together or not at all.

        Call its ``publish`` method inside ``with``. The messages are sent when the block ends,
        and discarded if it raises. Leaving the block raises ``SprawlError`` if the commit fails;
        the error's ``outcome`` says whether the transaction may have committed.

        Args:
            idempotency_key: Deduplicates the transaction within the longest deduplication window
                of its topics. Generated if omitted, so that retries are safe.

        Returns:
            A context manager. After the block, its ``receipts`` has one receipt per message.
        """
        publisher = self._client._publisher  # noqa: SLF001
        return lazy.transaction.BlockingTransaction(
            self._loop, publisher, self._tracing, idempotency_key
        )

    def producer(
        self,
        *,
        linger_ms: float = bounds.PRODUCER_LINGER_MS,
        max_batch_bytes: int = bounds.PRODUCER_BATCH_BYTES,
        max_in_flight: int = bounds.PRODUCER_IN_FLIGHT_MAX,
        on_full: lazy.producer.OnFull = "block",
        durability: str | None = None,
        compression: str = "none",
    ) -> lazy.sync_producer.Producer:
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

        async def create() -> lazy.producer.Producer:
            return self._client._create_producer(  # noqa: SLF001
                lazy.producer.Producer,
                linger_ms=linger_ms,
                max_batch_bytes=max_batch_bytes,
                max_in_flight=max_in_flight,
                on_full=on_full,
                durability=durability,
                compression=compression,
            )

        return lazy.sync_producer.Producer(
            self._loop, self._loop.call(create()), max_in_flight, on_full, self._tracing
        )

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
        on_gap: lazy.reader.OnGap = "raise",
        wait_for_topic: bool = False,
    ) -> lazy.sync_reader.Reader:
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

        async def create() -> lazy.reader.Reader:
            return self._client.read(
                topic,
                from_=from_,
                partition=partition,
                follow=follow,
                limit=limit,
                key=key,
                headers=headers,
                on_gap=on_gap,
                wait_for_topic=wait_for_topic,
            )

        return lazy.sync_reader.Reader(self._loop, self._loop.call(create()))

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        **options: Unpack[lazy.subscriptions.SubscriptionOptions],
    ) -> lazy.sync_subscription.Subscription:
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

        async def create() -> lazy.subscription.Subscription:
            return self._client.subscription(
                name,
                topics=topics,
                prefetch=prefetch,
                worker_name=worker_name,
                outage_timeout_s=outage_timeout_s,
                **options,
            )

        return lazy.sync_subscription.Subscription(self._loop, self._loop.call(create()))

    def worker(
        self,
        name: str | Sequence[str],
        handler: lazy.worker.Handler,
        *,
        topics: lazy.worker.WorkerTopics | None = None,
        concurrency: int = 1,
        max_prefetch: int = bounds.WORKER_PREFETCH_MAX,
        timeout_s: Seconds | None = None,
        drain_timeout_s: Seconds = bounds.WORKER_DRAIN_S,
        update: bool = False,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        on_final_failure: lazy.final_failure.FailureHook | None = None,
        keep_traceback: bool = False,
        store_results: bool = False,
        **options: Unpack[lazy.subscriptions.SubscriptionOptions],
    ) -> lazy.worker.BlockingWorker:
        """Create a worker that calls ``handler`` for each message of a subscription.

        See ``sprawl.client.Client.worker`` for the arguments. Call ``run`` on the result.
        """
        worker = self._client.worker(
            name,
            handler,
            topics=topics,
            concurrency=concurrency,
            max_prefetch=max_prefetch,
            timeout_s=timeout_s,
            drain_timeout_s=drain_timeout_s,
            update=update,
            worker_name=worker_name,
            outage_timeout_s=outage_timeout_s,
            on_final_failure=on_final_failure,
            keep_traceback=keep_traceback,
            store_results=store_results,
            **options,
        )
        return lazy.worker.BlockingWorker(worker)

    def dead_letters(self, subscription: str) -> lazy.sync_dead_letters.DeadLetters:
        """Return the API that lists, redrives and purges a subscription's dead letters."""
        return lazy.sync_dead_letters.DeadLetters(
            self._loop, self._client.dead_letters(subscription)
        )

    def job_batches(self) -> lazy.sync_job_batches.JobBatches:
        """Return the API that follows and cancels job batches."""
        return lazy.sync_job_batches.JobBatches(self._loop, self._client.job_batches())

    def schedules(self) -> lazy.sync_schedules.Schedules:
        """Return the schedule administration API."""
        return lazy.sync_schedules.Schedules(self._loop, self._client.schedules())

    def subscriptions(self) -> lazy.sync_subscription.Subscriptions:
        """Return the subscription administration API."""
        return lazy.sync_subscription.Subscriptions(self._loop, self._client.subscriptions())

    def topics(self) -> lazy.sync_topics.Topics:
        """Return the topic administration API."""
        return lazy.sync_topics.Topics(self._loop, self._client.topics())

    def close(self) -> None:
        """Close the client with its producers, readers, subscriptions and connections.

        Producers are flushed for up to 10 seconds. Messages still pending after that fail with
        ``Closed``, and a warning is logged.
        """
        try:
            self._loop.call(self._client.close())
        except Closed:
            return
        finally:
            self._publisher.close()
        self._loop.stop()

    request = blocking(AsyncClient.request)
    publish_batch = blocking(AsyncClient.publish_batch)
    status = blocking(AsyncClient.status)
    wait = blocking(AsyncClient.wait)
    result = blocking(AsyncClient.result)
    signal = blocking(AsyncClient.signal)
    timeline = blocking(AsyncClient.timeline)
    output = blocking_iterator(AsyncClient.output)
    output_url = blocking(AsyncClient.output_url)
    submit_batch = blocking(AsyncClient.submit_batch)
    explain = blocking(AsyncClient.explain)
    cancel = blocking(AsyncClient.cancel)
    promote = blocking(AsyncClient.promote)
    create_ticket = blocking(AsyncClient.create_ticket)
    get = blocking(AsyncClient.get)
    delete = blocking(AsyncClient.delete)
    post = blocking(AsyncClient.post)
    put = blocking(AsyncClient.put)
