"""The batching producer for threads, exported by ``sprawl.client.sync``.

The calling thread validates and copies each message, then appends it to a list. The event loop is
woken once per list, which keeps the cost per message close to that of the asyncio producer.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from msgspec import UNSET

from sprawl.client import forking
from sprawl.client._threads import Latch, native_lock
from sprawl.client._values import TextLike, topic_name
from sprawl.client.backend import Delivery as AsyncDelivery
from sprawl.client.background import BackgroundLoop
from sprawl.client.codec import headers_of
from sprawl.client.delay import with_delay
from sprawl.client.durations import Seconds, WholeSeconds
from sprawl.client.exit_flush import UNFLUSHED
from sprawl.client.message import Receipt
from sprawl.client.producer import OnFull
from sprawl.client.producer import Producer as AsyncProducer
from sprawl.client.tracing import Tracing
from sprawl.client.validation import check_payload, encode_payload, metadata_size, to_bytes
from sprawl.errors import Closed, QueueFull, SprawlError


class Delivery:
    """The pending result of one published message."""

    __slots__ = ("_done", "_result")

    _result: Receipt | BaseException

    def __init__(self) -> None:
        self._done = Latch()

    def done(self) -> bool:
        """Return whether the message has been acknowledged or has failed."""
        return self._done.is_set

    def result(self, timeout_s: float | None = None) -> Receipt:
        """Wait for the acknowledgement.

        Args:
            timeout_s: Time to wait, or None for no limit.

        Returns:
            The message's receipt.

        Raises:
            SprawlError: The message failed.
            TimeoutError: The message is still pending.
        """
        self._done.wait(timeout_s)
        if isinstance(self._result, BaseException):
            # Messages that failed together share the error, and each raise adds to its traceback.
            raise self._result.with_traceback(None)
        return self._result

    def exception(self, timeout_s: float | None = None) -> BaseException | None:
        """Wait for the result without raising the message's error.

        Args:
            timeout_s: Time to wait, or None for no limit.

        Returns:
            The error, or None if the message was acknowledged.

        Raises:
            TimeoutError: The message is still pending.
        """
        self._done.wait(timeout_s)
        return self._result if isinstance(self._result, BaseException) else None

    def settle(self, done: AsyncDelivery) -> None:
        """Copy the result of a completed asyncio delivery."""
        self._result = done.exception() or done.result()
        self._done.set()

    def refuse(self, error: Exception) -> None:
        """Fail a message that was never sent."""
        self._result = error
        self._done.set()


_Buffered = tuple[str, bytes | None, dict[str, Any], Delivery]


class Producer:
    """The blocking, thread-safe form of ``sprawl.client.Producer``. Use it in a ``with`` block."""

    def __init__(
        self,
        loop: BackgroundLoop,
        producer: AsyncProducer,
        in_flight_max: int,
        on_full: OnFull,
        tracing: Tracing | None = None,
    ) -> None:
        self.dropped_count = 0
        self._loop = loop
        self._producer = producer
        self._on_full = on_full
        self._spans = None if tracing is None else tracing.spans
        self._in_flight_max = in_flight_max
        self._is_closed = False
        self.reset_after_fork()
        forking.register(self)

    def reset_after_fork(self) -> None:
        """Start empty. After a fork, the parent sends the messages that it buffered."""
        self._first_error: SprawlError | None = None
        self._in_flight_count = 0
        self._buffer: list[_Buffered] = []
        self._lock = native_lock()
        self._capacity_freed: Latch | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                self.flush()
        finally:
            # A failure is logged, so that it does not replace the block's exception.
            with suppress(SprawlError):
                self.close()

    def publish_nowait(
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
        """Buffer one message. Blocks at ``max_in_flight`` with ``on_full="block"``.

        With tracing, the first message with an idempotency key also waits for one request.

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
            A delivery whose ``result`` method waits for the receipt.

        Raises:
            TypeError: An argument has an unsupported type, or both ``data`` and ``json`` are set.
            TooLarge: The payload, the key or the headers exceed the limit for all topics.
            InvalidRequest: An argument is invalid.
            QueueFull: ``max_in_flight`` is reached and ``on_full`` is ``"raise"``.
            Closed: The producer or its client is closed.
        """
        if type(topic) is not str:
            topic = topic_name(topic)
        if type(data) is not bytes or json is not UNSET or tombstone:
            data, content_type = encode_payload(data, json, content_type, tombstone)
        check_payload(data)
        extra: dict[str, Any] = {"tombstone": True} if tombstone else {}
        if key is not None:
            extra["key"] = to_bytes(key, "key")
            metadata_size(extra["key"], None)
        if self._spans is not None:  # Only the calling thread knows the current span.
            headers = self._spans.create(topic, headers, idempotency_key)
        if delay_s is not None or at is not None:
            headers = with_delay(headers, delay_s, at)
        if headers or content_type or ttl_s or idempotency_key is not None:
            headers_of(headers, content_type, ttl_s, idempotency_key)
            extra |= {
                "headers": {name: to_bytes(value) for name, value in (headers or {}).items()},
                "content_type": content_type,
                "ttl_s": ttl_s,
                "idempotency_key": idempotency_key,
            }
        delivery = Delivery()
        while (capacity_freed := self._try_buffer((topic, data, extra, delivery))) is not None:
            capacity_freed.wait()
        return delivery

    publish = publish_nowait

    def flush(self) -> None:
        """Wait until every message published before this call is acknowledged or has failed.

        Raises:
            SprawlError: The first failure since the last flush. Each delivery has its own result.
        """

        async def flushed() -> None:
            self._submit_buffered()
            await self._producer.flush()
            self._raise_rejection()

        self._loop.call(flushed())

    def close(self, timeout_s: Seconds | None = None) -> None:
        """Reject further messages, and flush the pending ones for a limited time.

        Args:
            timeout_s: Time after which pending messages fail with ``Closed``. The default is 10.

        Raises:
            SprawlError: The first failure of a message that was pending. It is also logged.
        """
        self._close_with(partial(self._producer.close, timeout_s))
        self._raise_rejection()

    def abort(self) -> None:
        """Close the producer and discard its pending messages, which fail with ``Closed``.

        A message that was already sent may still be stored. Its error has the outcome ``unknown``.
        """
        self._close_with(self._producer.abort)

    def _raise_rejection(self) -> None:
        """Raise the first error with which the asyncio producer has rejected a message."""
        error, self._first_error = self._first_error, None
        if error is not None:
            raise error

    def _close_with(self, close: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            self._submit_buffered()
            await close()

        with self._lock:
            self._is_closed = True
        if not self._loop.is_stopped:  # Otherwise closing the client has flushed the producer.
            self._loop.call(run())

    def flush_at_exit(self, timeout_s: float) -> None:
        """Send pending messages, and log a warning for any that remain after the timeout."""
        with suppress(Closed, TimeoutError):
            self._loop.call(self._producer.release_loop(timeout_s), timeout_s + 1)

    def _try_buffer(self, message: _Buffered) -> Latch | None:
        """Buffer a message or apply ``on_full``. Return a latch if the caller must wait and retry."""
        with self._lock:
            if self._is_closed or self._loop.is_stopped:
                raise Closed("the producer is closed")
            if self._in_flight_count < self._in_flight_max:
                if not self._buffer:
                    self._loop.soon(self._submit_buffered)
                    UNFLUSHED.add(self)
                self._in_flight_count += 1
                self._buffer.append(message)
                return None
            if self._on_full == "block":
                self._loop.soon(self._producer.send)
                self._capacity_freed = self._capacity_freed or Latch()
                return self._capacity_freed
            error = QueueFull(f"producer queue is full (max_in_flight={self._in_flight_max})")
            if self._on_full == "raise":
                raise error
            self.dropped_count += 1
            message[-1].refuse(error)
            return None

    def _submit_buffered(self) -> None:
        """Pass buffered messages to the asyncio producer. Runs on the loop's thread."""
        with self._lock:
            buffered, self._buffer = self._buffer, []
        for topic, data, extra, delivery in buffered:
            try:
                inner = self._producer.publish_nowait(topic, data, **extra)
            except SprawlError as error:
                self._first_error = self._first_error or error
                delivery.refuse(error)
                self._release_capacity(1)
            else:
                inner.add_done_callback(partial(self._on_done, delivery))

    def _on_done(self, delivery: Delivery, done: AsyncDelivery) -> None:
        delivery.settle(done)
        self._release_capacity(1)

    def _release_capacity(self, count: int) -> None:
        with self._lock:
            self._in_flight_count -= count
            if not self._in_flight_count:
                UNFLUSHED.discard(self)
            if self._capacity_freed is not None:
                self._capacity_freed.set()
                self._capacity_freed = None
