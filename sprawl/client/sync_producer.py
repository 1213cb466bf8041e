"""The batching producer for threads, exported by ``sprawl.client.sync``.

The calling thread validates and copies each message, then appends it to a list. The event loop is
woken once per list, which keeps the cost per message close to that of the asyncio producer.
"""

import concurrent.futures
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Self

from sprawl._hot.collect import Delivery as AsyncDelivery
from sprawl.client import forking
from sprawl.client.background import BackgroundLoop
from sprawl.client.codec import headers_of
from sprawl.client.exit_flush import UNFLUSHED
from sprawl.client.message import Receipt
from sprawl.client.producer import OnFull
from sprawl.client.producer import Producer as AsyncProducer
from sprawl.client.validation import check_payload, metadata_size, to_bytes
from sprawl.errors import Closed, QueueFull, SprawlError


class Delivery:
    """The future of one published message: ``result()`` waits for its receipt."""

    __slots__ = ("_future",)

    def __init__(self) -> None:
        self._future: concurrent.futures.Future[Receipt] = concurrent.futures.Future()

    def done(self) -> bool:
        """Whether the node has answered, or the message has failed."""
        return self._future.done()

    def result(self, timeout_s: float | None = None) -> Receipt:
        """The receipt. Raises the message's SprawlError, or TimeoutError."""
        if (error := self._future.exception(timeout_s)) is not None:
            # Messages that failed together share the error, and each raise adds to its traceback.
            raise error.with_traceback(None)
        return self._future.result()

    def exception(self, timeout_s: float | None = None) -> BaseException | None:
        """The error of a message that failed. Raises TimeoutError."""
        return self._future.exception(timeout_s)

    def settle(self, done: AsyncDelivery) -> None:
        """Takes over the outcome."""
        error = done.exception()
        if error is not None:
            self._future.set_exception(error)
        else:
            self._future.set_result(done.result())

    def refuse(self, error: Exception) -> None:
        """Fails without having been sent."""
        self._future.set_exception(error)


_Call = tuple[str, bytes, dict[str, Any], Delivery]


class Producer:
    """As ``sprawl.client.Producer``, for threads; use ``with``."""

    def __init__(
        self, loop: BackgroundLoop, producer: AsyncProducer, in_flight_max: int, on_full: OnFull
    ) -> None:
        self.dropped_count = 0
        self._loop = loop
        self._producer = producer
        self._on_full = on_full
        self._in_flight_max = in_flight_max
        self._is_closed = False
        self.reset_after_fork()
        forking.register(self)

    def reset_after_fork(self) -> None:
        """Start empty. After a fork, the parent sends the messages that it buffered."""
        self._first_error: SprawlError | None = None
        self._in_flight_count = 0
        self._calls: list[_Call] = []
        self._lock = threading.Condition()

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
            self.close()

    def publish_nowait(
        self,
        topic: str,
        data: bytes | str,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        content_type: str | None = None,
        ttl_s: int | None = None,
        idempotency_key: str | None = None,
    ) -> Delivery:
        """Takes one message; waits only at ``max_in_flight`` with ``on_full="block"``.

        A message that can never be stored fails its delivery. Raises QueueFull with ``"raise"``.
        """
        if type(topic) is not str:
            raise TypeError(f"topic must be str, not {type(topic).__name__}")
        if type(data) is not bytes:
            data = to_bytes(data)
        check_payload(data)
        extra: dict[str, Any] = {}
        if key is not None:
            extra["key"] = to_bytes(key, "key")
            metadata_size(extra["key"], None)
        if headers or content_type or ttl_s or idempotency_key is not None:
            headers_of(headers, content_type, ttl_s, idempotency_key)
            extra |= {
                "headers": {name: to_bytes(value) for name, value in (headers or {}).items()},
                "content_type": content_type,
                "ttl_s": ttl_s,
                "idempotency_key": idempotency_key,
            }
        delivery = Delivery()
        with self._lock:
            if self._in_flight_count >= self._in_flight_max and not self._has_room(delivery):
                return delivery
            if self._is_closed or self._loop.is_stopped:
                raise Closed("the producer is closed")
            if not self._calls:
                self._loop.soon(self._take)
                UNFLUSHED.add(self)
            self._in_flight_count += 1
            self._calls.append((topic, data, extra, delivery))
        return delivery

    publish = publish_nowait

    def flush(self) -> None:
        """Waits until every message has its answer. Raises the first error since the last flush."""

        async def flushed() -> None:
            self._take()
            await self._producer.flush()
            error, self._first_error = self._first_error, None
            if error is not None:
                raise error

        self._loop.call(flushed())

    def close(self) -> None:
        """Gives up what is unanswered. Call ``flush`` first to keep it."""

        async def closed() -> None:
            self._take()
            await self._producer.close()

        with self._lock:
            self._is_closed = True
        with suppress(Closed):
            self._loop.call(closed())

    def flush_at_exit(self, timeout_s: float) -> None:
        """Send pending messages, and log a warning for any that remain after the timeout."""
        with suppress(Closed):
            self._loop.call(self._producer.release_loop(timeout_s))

    def _has_room(self, delivery: Delivery) -> bool:
        """Acts by ``on_full``; whether the message may be taken. Called with the lock held."""
        error = QueueFull(f"{self._in_flight_max} messages are unanswered (max_in_flight)")
        if self._on_full == "raise":
            raise error
        if self._on_full == "drop":
            self.dropped_count += 1
            delivery.refuse(error)
            return False
        self._loop.soon(self._producer.send)
        while self._in_flight_count >= self._in_flight_max:
            self._lock.wait()
        return True

    def _take(self) -> None:
        """In the loop's thread: hands what was collected to the asyncio producer."""
        with self._lock:
            calls, self._calls = self._calls, []
        for topic, data, extra, delivery in calls:
            try:
                inner = self._producer.publish_nowait(topic, data, **extra)
            except SprawlError as error:
                self._first_error = self._first_error or error
                delivery.refuse(error)
                self._left(1)
            else:
                inner.add_done_callback(partial(self._done, delivery))

    def _done(self, delivery: Delivery, done: AsyncDelivery) -> None:
        delivery.settle(done)
        self._left(1)

    def _left(self, count: int) -> None:
        with self._lock:
            self._in_flight_count -= count
            if not self._in_flight_count:
                UNFLUSHED.discard(self)
            self._lock.notify_all()
