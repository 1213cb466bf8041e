"""Read the next pages of a backlog while the consumer processes the previous response.

The prefetched bytes are limited, because more would queue ahead of all other reads on a slow disk.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from sprawl._native import KafkaConnection, Page
from sprawl.common.native_types import ReadRequest
from sprawl.limits import (
    DISK_PAGE_BUFFER_BYTES,
    DISK_PAGE_BYTES,
    KAFKA_READ_AHEAD_AGE_S_MAX,
    KAFKA_READ_AHEAD_BYTES_MAX,
    KAFKA_READ_AHEAD_S,
    KAFKA_READ_PLAN_BACKOFF_S,
    KAFKA_TURN_BYTES_MAX,
)
from sprawl.log.read.disk_loader import LoadedPlan
from sprawl.log.read.pages import LARGE_PAGE, LARGE_PAGE_FACTORS

# The buffer of a page set also holds its batches' envelopes, and is rounded up to whole pages.
_SET_BYTES_MAX: Final = KAFKA_TURN_BYTES_MAX // DISK_PAGE_BYTES * DISK_PAGE_BUFFER_BYTES
# A buffer below this size is not rounded up. Even smaller responses would cost more than they save.
_SET_BYTES_MIN: Final = DISK_PAGE_BUFFER_BYTES // 2

_Position = tuple[int, int, int]
"""Topic id, partition and offset."""


class PageRead(NamedTuple):
    """A read and its start time. The result is None if the page cannot be read now."""

    future: asyncio.Future[Page | None]
    started_s: float

    @property
    def is_reusable(self) -> bool:
        """Whether the log is sure to still know which of the page's batches were aborted."""
        return time.monotonic() - self.started_s < KAFKA_READ_AHEAD_AGE_S_MAX


class _Pending(NamedTuple):
    read: PageRead
    size_bytes: int
    expires_s: float


class _PendingSet(NamedTuple):
    future: asyncio.Future[LoadedPlan | None]
    size_bytes: int
    expiry: asyncio.TimerHandle


class ReadAhead:
    """A bounded set of pages for the next requests of all connections. Each is taken at most once.

    A read reserves its expected size. Large or compacted batches can exceed that, so it is charged its
    actual memory when it finishes, and is discarded if that does not fit.
    """

    def __init__(
        self, read_page: Callable[[ReadRequest, Callable[[Page | None], None]], None]
    ) -> None:
        self._read_page: Final = read_page
        # In order of expiry. One timer serves all pages, because each request renews two of them.
        self._pending: dict[_Position, _Pending] = {}
        self._has_expiry_timer = False
        self._pending_sets: dict[KafkaConnection, _PendingSet] = {}
        # When each connection, by id, last asked for a set. The oldest is first.
        self._set_requested_s: OrderedDict[int, float] = OrderedDict()
        self._backing_off: set[KafkaConnection] = set()
        self._free_bytes = KAFKA_READ_AHEAD_BYTES_MAX

    def prefetch(self, want: ReadRequest, previous: PageRead | None = None) -> None:
        """Start reading a page, unless the limit is reached. It is discarded if not used soon.

        ``previous`` is the partition's read for the previous response. The consumer is then likely
        to stay on the partition, so its page is kept if it has the offset, and a large one follows.
        """
        page = None if previous is None else previous.future.result()
        is_only_consumer = self._free_bytes == KAFKA_READ_AHEAD_BYTES_MAX
        if previous is not None and page is not None and want.offset < page.end:
            self._keep(_position_of(want), previous, page.memory_bytes)
            if page.end < want.end:
                self._start(_request_at(want, page.end), page, is_only_consumer=is_only_consumer)
        else:
            self._start(want, page, is_only_consumer=is_only_consumer)

    def page(self, want: ReadRequest) -> PageRead:
        """Take the prefetched page if it is recent enough, or else start a read."""
        position = _position_of(want)
        if position in self._pending and (read := self._take(position)).is_reusable:
            return read
        return self._read(want)

    def take_loaded(self, want: ReadRequest) -> PageRead | None:
        """Like ``page``, but return None unless the read has already finished."""
        pending = self._pending.get(position := _position_of(want))
        if pending is None or not pending.read.future.done() or pending.read.future.cancelled():
            return None
        return self._take(position) if pending.read.is_reusable else None

    def prefetch_set(
        self,
        connection: KafkaConnection,
        read: Callable[[int], asyncio.Future[LoadedPlan | None] | None],
    ) -> None:
        """Start reading the pages of a connection's next response, within its share of the limit.

        ``read`` gets the most bytes of batches to read, and returns None if there are none.
        """
        self._cancel_set(connection)
        size_bytes = min(self._share_of(connection), self._free_bytes)
        size_bytes = size_bytes - size_bytes % DISK_PAGE_BUFFER_BYTES or _SET_BYTES_MIN
        if size_bytes > self._free_bytes:
            return
        if (future := read(size_bytes * KAFKA_TURN_BYTES_MAX // _SET_BYTES_MAX)) is not None:
            loop = asyncio.get_running_loop()
            expiry = loop.call_later(KAFKA_READ_AHEAD_S, self._cancel_set, connection)
            self._pending_sets[connection] = _PendingSet(future, size_bytes, expiry)
            self._free_bytes -= size_bytes
            future.add_done_callback(partial(self._charge_set, connection))

    def take_set(self, connection: KafkaConnection) -> asyncio.Future[LoadedPlan | None] | None:
        """Take the read that ``prefetch_set`` started, unless it has expired."""
        if (pending := self._pending_sets.pop(connection, None)) is None:
            return None
        pending.expiry.cancel()
        self._free_bytes += pending.size_bytes
        return pending.future

    def start_backoff(self, connection: KafkaConnection) -> None:
        """Record that a connection's read plan has failed, so that it uses none for a while."""
        self._backing_off.add(connection)
        loop = asyncio.get_running_loop()
        loop.call_later(KAFKA_READ_PLAN_BACKOFF_S, self._backing_off.discard, connection)

    def is_backing_off(self, connection: KafkaConnection) -> bool:
        """Return whether a connection must read single pages."""
        return connection in self._backing_off

    def _share_of(self, connection: KafkaConnection) -> int:
        """Divide the limit among the active connections. One share is left for single pages."""
        now_s, requested_s = time.monotonic(), self._set_requested_s
        requested_s[id(connection)] = now_s
        requested_s.move_to_end(id(connection))
        while next(iter(requested_s.values())) < now_s - KAFKA_READ_AHEAD_S:
            requested_s.popitem(last=False)
        return min(_SET_BYTES_MAX, KAFKA_READ_AHEAD_BYTES_MAX // (len(requested_s) + 1))

    def _charge_set(
        self, connection: KafkaConnection, future: asyncio.Future[LoadedPlan | None]
    ) -> None:
        pending = self._pending_sets.get(connection)
        if pending is None or pending.future is not future:
            return
        loaded = None if future.cancelled() or future.exception() else future.result()
        size_bytes = 0 if loaded is None else loaded.page_set.memory_bytes
        self._pending_sets[connection] = pending._replace(size_bytes=size_bytes)
        self._free_bytes += pending.size_bytes - size_bytes
        if self._free_bytes < 0:
            self._cancel_set(connection)

    def _charge_page(self, position: _Position, future: asyncio.Future[Page | None]) -> None:
        pending = self._pending.get(position)
        if pending is None or pending.read.future is not future:
            return
        page = None if future.cancelled() else future.result()
        # A small page keeps its reservation, which also limits the number of pages.
        size_bytes = max(pending.size_bytes, 0 if page is None else page.memory_bytes)
        self._pending[position] = pending._replace(size_bytes=size_bytes)
        self._free_bytes += pending.size_bytes - size_bytes
        if self._free_bytes < 0:
            self._take(position)

    def _cancel_set(self, connection: KafkaConnection) -> None:
        if (unused := self.take_set(connection)) is not None:
            unused.cancel()

    def _keep(self, position: _Position, read: PageRead, size_bytes: int) -> None:
        if position not in self._pending and self._free_bytes >= size_bytes:
            self._add(position, read, size_bytes)

    def _start(self, want: ReadRequest, previous: Page | None, *, is_only_consumer: bool) -> None:
        position = _position_of(want)
        if (pending := self._pending.get(position)) is not None:
            # Renew its expiry, because a slow consumer may still be on the previous page.
            self._add(position, self._take(position), pending.size_bytes)
            return
        for factor in () if previous is None else LARGE_PAGE_FACTORS:
            size_bytes = factor * DISK_PAGE_BUFFER_BYTES
            # The larger the page, the more room it must leave for other consumers. A lone consumer
            # may exceed that, by doubling its page size.
            may_double = is_only_consumer and previous and size_bytes <= 2 * previous.memory_bytes
            if self._free_bytes >= (1 if may_double else factor) * size_bytes:
                self._reserve_and_read(want._replace(records=LARGE_PAGE + factor), size_bytes)
                return
        if self._free_bytes >= DISK_PAGE_BUFFER_BYTES:
            self._reserve_and_read(want, DISK_PAGE_BUFFER_BYTES)

    def _reserve_and_read(self, want: ReadRequest, size_bytes: int) -> None:
        position, read = _position_of(want), self._read(want)
        self._add(position, read, size_bytes)
        read.future.add_done_callback(partial(self._charge_page, position))

    def _add(self, position: _Position, read: PageRead, size_bytes: int) -> None:
        expires_s = time.monotonic() + KAFKA_READ_AHEAD_S
        self._pending[position] = _Pending(read, size_bytes, expires_s)
        self._free_bytes -= size_bytes
        if not self._has_expiry_timer:
            self._has_expiry_timer = True
            asyncio.get_running_loop().call_later(KAFKA_READ_AHEAD_S, self._expire, expires_s)

    def _take(self, position: _Position) -> PageRead:
        pending = self._pending.pop(position)
        self._free_bytes += pending.size_bytes
        return pending.read

    def _expire(self, due_s: float) -> None:
        """Discard the expired pages, and set the timer for the next one."""
        # A timer can fire slightly early.
        now_s = max(due_s, time.monotonic())
        for position, (_, _, expires_s) in tuple(self._pending.items()):
            if expires_s > now_s:
                asyncio.get_running_loop().call_later(expires_s - now_s, self._expire, expires_s)
                return
            self._take(position)
        self._has_expiry_timer = False

    def _read(self, want: ReadRequest) -> PageRead:
        started_s = time.monotonic()
        read: asyncio.Future[Page | None] = asyncio.get_running_loop().create_future()
        self._read_page(want, lambda page: None if read.done() else read.set_result(page))
        return PageRead(read, started_s)


def _request_at(want: ReadRequest, offset: int) -> ReadRequest:
    """Return the request for a full page at another offset of the same partition."""
    return ReadRequest(want.topic_id, want.partition, offset, since_ns=0, end=want.end, records=0)


def _position_of(want: ReadRequest) -> _Position:
    return want.topic_id, want.partition, want.offset
