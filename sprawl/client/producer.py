"""The batching producer.

Messages of a partition are stored once each, in call order. At most ``max_in_flight`` messages are
pending. A failure is set on the message's ``Delivery``, and is raised by ``flush`` or logged.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from msgspec import UNSET

from sprawl import limits
from sprawl.client import bounds, forking
from sprawl.client._logging import get_logger
from sprawl.client._threads import running_loop, submit
from sprawl.client._values import TextLike
from sprawl.client.backend import IS_NATIVE, Collector, Delivery
from sprawl.client.batch import Batch, Record
from sprawl.client.caller import Caller
from sprawl.client.codec import CODECS, headers_of
from sprawl.client.delay import with_delay
from sprawl.client.dispatcher import Dispatcher
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.encryption import Encryption
from sprawl.client.exit_flush import UNFLUSHED, InlineExecutor
from sprawl.client.partitions import Partitions
from sprawl.client.pure.compression import check_codec
from sprawl.client.validation import check_payload, encode_payload, metadata_size, to_bytes
from sprawl.errors import Closed, QueueFull, SprawlError, invalid_parameter

if TYPE_CHECKING:
    from sprawl.client.spans import Spans

OnFull = Literal["block", "raise", "drop"]

_log: Final = get_logger(__name__)

# Minimum time between two warnings about failed messages.
_WARNING_INTERVAL_S: Final = 10.0


class Producer(Collector[Batch]):
    """Collects messages into batches. Create one with ``Client.producer``.

    It waits for ``linger_ms`` or up to ``max_batch_bytes``, and then sends one batch per
    partition, with several in flight. It retries a batch for 120 s, and a rejected message fails
    alone. A message without a key is partitioned by its idempotency key, or else round-robin by
    batch. A message's timestamp is the time its batch was opened. A producer serves one event loop
    at a time, and notices added partitions within 30 s.

    | ``on_full`` | Behaviour at ``max_in_flight`` pending messages |
    |---|---|
    | ``block`` | ``publish`` and ``ready`` wait; ``publish_nowait`` raises ``QueueFull``, or waits in ``sync`` |
    | ``raise`` | The call raises ``QueueFull`` |
    | ``drop`` | The delivery fails with ``QueueFull``, and ``dropped_count`` increases |

    Leaving an ``async with`` block flushes and closes the producer, also after an exception.
    Failures outside a flush are logged, at most once every 10 seconds and at shutdown.
    ``docs/client.md#shut-down-without-losing-messages`` has the other ways in which a producer
    ends. Republishing messages whose idempotency keys are already stored returns their original
    receipts, at the cost of one request per message.

    Attributes:
        dropped_count: Number of messages dropped because of ``on_full="drop"``.
    """

    def __init__(
        self,
        caller: Caller,
        partitions: Partitions,
        *,
        linger_ms: float = bounds.PRODUCER_LINGER_MS,
        max_batch_bytes: int = bounds.PRODUCER_BATCH_BYTES,
        max_in_flight: int = bounds.PRODUCER_IN_FLIGHT_MAX,
        on_full: OnFull = "block",
        durability: str | None = None,
        compression: str = "none",
        logs_failures: bool = True,
        encryption: Encryption | None = None,
    ) -> None:
        if not 1 <= max_batch_bytes <= (limit := limits.BATCH_BYTES_MAX // 2):
            raise invalid_parameter(
                f"max_batch_bytes must be between 1 and {limit}, not {max_batch_bytes}"
            )
        if max_in_flight < 1:
            raise invalid_parameter(f"max_in_flight must be at least 1, not {max_in_flight}")
        if compression not in CODECS:
            raise invalid_parameter(
                f'compression must be one of {", ".join(CODECS)}, not "{compression}"'
            )
        if not IS_NATIVE:
            check_codec(CODECS[compression])
        if on_full not in {"block", "raise", "drop"}:
            raise invalid_parameter(f'on_full must be one of block, raise, drop, not "{on_full}"')
        self._encryptor = None if encryption is None else encryption.encryptor()
        envelope_bytes = 0 if self._encryptor is None else self._encryptor.overhead_bytes
        super().__init__(
            room=max_in_flight,
            batch_bytes_max=max_batch_bytes,
            batch_records_max=limits.BATCH_RECORDS_MAX,
            record_overhead_bytes=bounds.RECORD_OVERHEAD_BYTES + envelope_bytes,
        )
        self.dropped_count = 0
        self._caller = caller
        self._linger_s = linger_ms / 1000
        self._in_flight_max = max_in_flight
        self._on_full = on_full
        self._logs_failures = logs_failures
        self._new_dispatcher = partial(
            Dispatcher, caller, partitions, durability=durability, codec=CODECS[compression]
        )
        self._is_closed = False
        self._reset()
        forking.register(self)
        if running_loop() is not None:
            self._attach_to_running_loop()

    def _reset(self) -> None:
        self.open = {}
        self.room = self._in_flight_max
        self._dispatcher: Dispatcher | None = None
        self._sealed_batches: dict[Batch, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._first_error: SprawlError | None = None
        self._flushes_count = 0
        self._next_warning_s = 0.0
        # Failed batches since the last warning or flush, and the topic and error of the last one.
        self._unreported: tuple[int, str, SprawlError] | None = None

    @property
    def pending_count(self) -> int:
        """Number of accepted messages that have neither been acknowledged nor failed."""
        return self._in_flight_max - self.room

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                await self.flush()
        finally:
            # A failure is logged, so that it does not replace the block's exception.
            with suppress(SprawlError):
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
        idempotency_key: TextLike | None = None,
        tombstone: bool = False,
    ) -> Delivery:
        """Buffer one message, first waiting for capacity if ``on_full`` is ``"block"``.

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
            idempotency_key: Deduplicates the message within the topic's deduplication window.
            tombstone: Send a null value, which deletes ``key`` from a compacted topic.

        Returns:
            A delivery that can be awaited for the receipt.

        Raises:
            TypeError: An argument has an unsupported type, or both ``data`` and ``json`` are set.
            TooLarge: The payload, the key or the headers exceed the limit for all topics.
            InvalidRequest: An argument is invalid.
            QueueFull: ``max_in_flight`` is reached and ``on_full`` is ``"raise"``.
            Closed: The producer or its client is closed.
        """
        if self._on_full == "block":
            await self.ready()
        return self.publish_nowait(
            topic,
            data,
            json=json,
            key=key,
            headers=headers,
            content_type=content_type,
            ttl_s=ttl_s,
            delay_s=delay_s,
            at=at,
            idempotency_key=idempotency_key,
            tombstone=tombstone,
        )

    async def ready(self) -> int:
        """Wait until the producer has capacity.

        Returns:
            The number of messages that ``publish_nowait`` accepts now.
        """
        while self.room <= 0 and not self._is_closed:
            self.send()
            self._waiters.append(self._attach_to_running_loop().loop.create_future())
            await self._waiters[-1]
        return self.room

    def send(self) -> None:
        """Start sending buffered messages without waiting for ``linger_ms`` or for responses."""
        if self.open:
            self._attach_to_running_loop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for topic in list(self.open):
            self._seal_open_batch(topic)

    async def flush(self) -> None:
        """Wait until every message published before this call is acknowledged or has failed.

        Raises:
            SprawlError: The first failure since the last flush. Each delivery has its own result.
        """
        self._flushes_count += 1
        try:
            batches = await self._complete_pending()
        finally:
            self._flushes_count -= 1
        first, self._first_error, self._unreported = self._first_error, None, None
        # A concurrent flush may already have consumed the first error.
        for error in (first, *(batch.error for batch in batches)):
            if error is not None:
                raise error

    async def close(self, timeout_s: Seconds | None = None) -> None:
        """Reject further messages, and flush the pending ones for a limited time.

        If this call is cancelled, the messages are still sent in the background.

        Args:
            timeout_s: Time after which pending messages fail with ``Closed``. The default is 10.

        Raises:
            SprawlError: The first failure of a message that was pending. It is also logged.
        """
        seconds = bounds.SHUTDOWN_FLUSH_S if timeout_s is None else to_seconds(timeout_s)
        if not seconds >= 0:
            raise invalid_parameter(f"timeout_s must be at least 0, not {seconds}")
        self._is_closed = True
        self.send()
        batches = list(self._sealed_batches)
        await self._flush_within(seconds)
        await self._fail_pending(f"close() timed out after {seconds:g} s")
        for batch in batches:
            if batch.error is not None:
                raise batch.error

    async def abort(self) -> None:
        """Close the producer and discard its pending messages, which fail with ``Closed``.

        A message that was already sent may still be stored. Its error has the outcome ``unknown``.
        """
        self._is_closed = True
        earlier_error = self._first_error
        await self._fail_pending("the producer was aborted", warns=False)
        self._first_error = earlier_error  # Leaving the block must not raise for these messages.

    # Lifecycle hooks, called by the library.

    def reset_after_fork(self) -> None:
        """Start empty in a forked child. The parent sends the messages that it buffered."""
        self._reset()

    async def release_loop(self, timeout_s: float | None = None) -> None:
        """Flush for a limited time, then fail the messages that are still pending."""
        if self._dispatcher is None or self._dispatcher.loop is not asyncio.get_running_loop():
            return
        try:
            await self._flush_within(timeout_s or bounds.SHUTDOWN_FLUSH_S)
        finally:
            await self._fail_pending("the client shut down")

    def flush_at_exit(self, timeout_s: float) -> None:
        """Run ``release_loop`` on the producer's loop if that loop can still run."""
        if self._dispatcher is None:
            return
        loop = self._dispatcher.loop
        if loop.is_running():
            with suppress(Closed, TimeoutError):
                submit(loop, self.release_loop(timeout_s))(timeout_s + 1)
        elif not loop.is_closed():
            loop.set_default_executor(InlineExecutor())
            loop.run_until_complete(self.release_loop(timeout_s))
        self._log_failures()
        self._warn_pending("the process exited")

    def _attach_to_running_loop(self) -> Dispatcher:
        """Return the dispatcher, moving an idle producer to the running loop if necessary."""
        loop, current = running_loop(), self._dispatcher
        if current is not None and not current.loop.is_closed():
            if loop is current.loop or (loop is None and not current.loop.is_running()):
                return current
            if self.pending_count:
                raise invalid_parameter(
                    "the producer is in use on another event loop; create one producer per loop"
                )
        if loop is None:
            raise invalid_parameter(
                "no event loop is running; use sprawl.client.sync outside asyncio"
            )
        error = self._first_error
        if self.pending_count:
            self._warn_pending("the event loop was closed")
            error = Closed("the producer's previous event loop was closed with pending messages")
            error.may_be_done = True
        self._reset()
        self._first_error = error
        self._caller.state.resources.add(self)
        self._dispatcher = self._new_dispatcher()
        return self._dispatcher

    async def _complete_pending(self) -> list[Batch]:
        self.send()
        if not self._sealed_batches:
            return []
        dispatcher = self._attach_to_running_loop()
        batches = list(self._sealed_batches)
        await dispatcher.resume()
        for batch in batches:
            await batch.wait()
        return batches

    async def _flush_within(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._complete_pending()

    async def _fail_pending(self, cause: str, *, warns: bool = True) -> None:
        self.send()
        if self._sealed_batches:
            dispatcher = self._attach_to_running_loop()
            if warns:
                self._warn_pending(cause)
            await dispatcher.abort(Closed(f"{cause} before the message was acknowledged"))
        self._log_failures()

    def _warn_pending(self, cause: str) -> None:
        if self.pending_count and self._logs_failures:
            _log.warning(
                "Sprawl producer: %s with %d unacknowledged message(s), which may be lost; "
                "call flush() to wait for delivery",
                cause,
                self.pending_count,
            )

    # Batching hooks, called by ``Collector.publish_nowait``.

    as_bytes = staticmethod(to_bytes)
    encode_payload = staticmethod(encode_payload)
    with_delay = staticmethod(with_delay)
    extra_of = staticmethod(headers_of)
    checked_bytes = staticmethod(metadata_size)

    def begin(self, topic: str) -> Batch:
        """Open a batch for ``topic`` and start the linger timer."""
        if self._is_closed or self._caller.is_closing:
            raise Closed("the producer is closed")
        loop = self._attach_to_running_loop().loop
        batch = self.open[topic] = Batch(topic, time.time_ns() // 1_000_000, self._on_batch_done)
        UNFLUSHED.add(self)
        if self._timer is None:
            self._timer = loop.call_later(self._linger_s, self.send)
        return batch

    def add_last(
        self,
        topic: str,
        batch: Batch,
        record: Record,
        size: int,
    ) -> Delivery:
        """Add a record that fills ``batch``, or start the next batch if it does not fit."""
        check_payload(record[1])
        if batch.records and batch.bytes_count + size > self.batch_bytes_max:
            self._seal_open_batch(topic)
            batch = self.begin(topic)
        batch.records.append(record)
        batch.bytes_count += size
        self.room -= 1
        delivery = Delivery(batch, len(batch.records) - 1)
        is_full = len(batch.records) >= limits.BATCH_RECORDS_MAX
        if is_full or batch.bytes_count >= self.batch_bytes_max:
            self._seal_open_batch(topic)
        return delivery

    def refuse(self, topic: str) -> Delivery:
        """Apply ``on_full`` to a message that exceeds ``max_in_flight``."""
        error = QueueFull(
            f"producer queue is full (max_in_flight={self._in_flight_max}); "
            "await publish() or ready() to wait for capacity"
        )
        if self._on_full != "drop":
            raise error
        self.dropped_count += 1
        batch = Batch(topic, 0, lambda _: None)
        batch.fail(error)
        return Delivery(batch, 0)

    def _seal_open_batch(self, topic: str) -> None:
        assert self._dispatcher is not None
        batch = self.open.pop(topic)
        if batch.records:  # Empty if its only message failed validation.
            self._sealed_batches[batch] = None
            if self._encryptor is not None:
                try:
                    # Encrypt once per batch. Retries resend the same envelopes.
                    batch.records = self._encryptor.encrypt_records(batch.records)
                except BaseException as error:
                    # Otherwise a flush would wait for this batch forever.
                    batch.fail(Closed(f"encrypting the batch failed: {error!r}"))
                    raise
            self._dispatcher.submit(batch)
        else:
            self._unregister_if_idle()

    def _unregister_if_idle(self) -> None:
        if not self.open and not self._sealed_batches and self._unreported is None:
            UNFLUSHED.discard(self)

    def _on_batch_done(self, batch: Batch) -> None:
        del self._sealed_batches[batch]
        self.room += len(batch.records)
        if (error := batch.error) is not None:
            self._record_failure(batch.topic, error)
        self._unregister_if_idle()
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _record_failure(self, topic: str, error: SprawlError) -> None:
        """Keep the error for ``flush``, and log it in case the application never flushes."""
        self._first_error = self._first_error or error
        is_reported = self._flushes_count or (self._is_closed and isinstance(error, Closed))
        if not self._logs_failures or is_reported:
            return
        count = 0 if self._unreported is None else self._unreported[0]
        self._unreported = count + 1, topic, error
        if (wait_s := self._next_warning_s - time.monotonic()) <= 0:
            self._log_failures()
        elif not count:
            asyncio.get_running_loop().call_later(wait_s, self._log_failures)

    def _log_failures(self) -> None:
        if self._unreported is not None:
            (count, topic, error), self._unreported = self._unreported, None
            self._next_warning_s = time.monotonic() + _WARNING_INTERVAL_S
            others = f" ({count - 1} earlier batch(es) also failed)" if count > 1 else ""
            _log.warning("Sprawl producer: publishing to %r failed: %r%s", topic, error, others)
        self._unregister_if_idle()


class TracedProducer(Producer):
    """A producer that gives each message a span. Separate, so that others pay nothing for it."""

    spans: "Spans"

    def publish_nowait(
        self, topic: str, data: bytes | str | None = None, **options: Any
    ) -> Delivery:
        """Add the trace context to a message, and buffer it like ``Producer.publish_nowait``."""
        headers = options.pop("headers", None)
        key = options.get("idempotency_key")
        headers = self.spans.create(topic, headers, key)
        return super().publish_nowait(topic, data, headers=headers, **options)
