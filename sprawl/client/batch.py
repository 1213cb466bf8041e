"""A producer's batch and the results of its messages.

A batch starts as one part. Parts are split by partition, and again to isolate a rejected record.
Each part that is not split receives exactly one result.
"""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Final

from sprawl.client.backend import Collected, Delivery
from sprawl.client.codec import IDEMPOTENCY_KEY
from sprawl.client.message import Receipt
from sprawl.client.placed import Placed
from sprawl.errors import SprawlError

Record = tuple[bytes | None, bytes | None, list[tuple[bytes, bytes]] | None, int]
"""Encoder input: key, value, headers and timestamp in milliseconds."""


class Part:
    """Records of one batch that are sent to one partition in one request."""

    __slots__ = ("batch", "moved", "partition", "records", "result", "trace")

    def __init__(self, batch: Batch, records: list[Record], partition: int) -> None:
        self.batch: Final = batch
        self.partition: Final = partition
        self.records: Final = records
        # After a split: the new part and position of each record.
        self.moved: list[tuple[Part, int]] | None = None
        self.result: Placed | SprawlError | None = None
        self.trace: TracebackType | None = None
        """The error's traceback before any delivery re-raised it."""

    def split_by_key(self, partition_of: Callable[[bytes | None], int]) -> list[Part]:
        """Replace this part with one part per partition, chosen by record key."""
        return self.split_by_record(lambda record: partition_of(record[0]))

    def split_by_record(self, partition_of: Callable[[Record], int]) -> list[Part]:
        """Replace this part with one part per partition."""
        parts: dict[int, Part] = {}
        self.moved = []
        for record in self.records:
            partition = partition_of(record)
            part = parts.get(partition)
            if part is None:
                part = parts[partition] = Part(self.batch, [], partition)
            self.moved.append((part, len(part.records)))
            part.records.append(record)
        return self._replace_with(list(parts.values()))

    def split_by_count(self, count: int) -> list[Part]:
        """Replace this part with consecutive parts of at most ``count`` records."""
        parts = [
            Part(self.batch, self.records[start : start + count], self.partition)
            for start in range(0, len(self.records), count)
        ]
        self.moved = [(part, n) for part in parts for n in range(len(part.records))]
        return self._replace_with(parts)

    def _replace_with(self, parts: list[Part]) -> list[Part]:
        self.batch.parts += parts
        self.batch.open_count += len(parts) - 1
        return parts

    def settle(self, result: Placed | SprawlError) -> None:
        """Record the acknowledgement or error. The batch completes once all its parts have one."""
        assert self.result is None
        self.result = result
        if isinstance(result, SprawlError):
            self.trace = result.__traceback__
        self.batch.part_settled()


class Batch(Collected):
    """Messages of one topic, collected and sent together."""

    __slots__ = ("_callbacks", "_on_done", "_waiters", "parts")

    def __init__(self, topic: str, timestamp_ms: int, on_done: Callable[[Batch], None]) -> None:
        super().__init__(topic, timestamp_ms)
        self.parts: list[Part] = []
        self._on_done = on_done
        self._waiters: list[asyncio.Future[None]] = []
        self._callbacks: list[tuple[Callable[[Delivery], object], Delivery]] = []

    @property
    def is_done(self) -> bool:
        """Whether every message has been acknowledged or has failed."""
        return not self.open_count

    @property
    def error(self) -> SprawlError | None:
        """The first error among the batch's per-partition requests, if any."""
        results = [part.result for part in self.parts]
        return next((r for r in results if isinstance(r, SprawlError)), None)

    def divide(self, partition_of: Callable[[bytes | None], int] | None) -> list[Part]:
        """Create one part per partition, or a single part if ``partition_of`` is None.

        ``partition_of`` maps a record key to its partition.
        """
        root = Part(self, self.records, 0)
        self.parts = [root]
        return [root] if partition_of is None else root.split_by_key(partition_of)

    def part_settled(self) -> None:
        """Count a finished per-partition request. After the last, notify waiters and callbacks."""
        self.open_count -= 1
        if self.open_count:
            return
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()
        loop = asyncio.get_running_loop()
        for callback, delivery in self._callbacks:
            loop.call_soon(callback, delivery)
        self._callbacks.clear()
        self._on_done(self)

    def fail(self, error: SprawlError) -> None:
        """Fail a batch that was never sent."""
        for part in self.divide(None):
            part.settle(error)

    def result_of(self, index: int) -> Receipt | SprawlError:
        """Return the receipt or error of the message at ``index`` in a completed batch."""
        part, position = self._locate_message(index)
        result = part.result
        if not isinstance(result, Placed):
            assert result is not None
            return result
        headers = part.records[position][2]
        key = dict(headers).get(IDEMPOTENCY_KEY) if headers else None
        return result.receipt(self.topic, position, key.decode(errors="replace") if key else None)

    def trace_of(self, index: int) -> TracebackType | None:
        """Return the original traceback of the error for the message at ``index``."""
        return self._locate_message(index)[0].trace

    def _locate_message(self, index: int) -> tuple[Part, int]:
        part = self.parts[0]
        while part.moved is not None:
            part, index = part.moved[index]
        return part, index

    def wait(self) -> asyncio.Future[None]:
        """Return a future that completes with the batch. Cancelling it affects no other waiter."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.open_count:
            self._waiters.append(waiter)
        else:
            waiter.set_result(None)
        return waiter

    def call(self, callback: Callable[[Delivery], object], delivery: Delivery) -> None:
        """Schedule ``callback(delivery)`` for when the batch completes."""
        if self.open_count:
            self._callbacks.append((callback, delivery))
        else:
            asyncio.get_running_loop().call_soon(callback, delivery)
