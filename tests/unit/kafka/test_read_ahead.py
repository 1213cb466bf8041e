"""Prefetched pages are used once, and are limited in number and age."""

import asyncio
import time
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from sprawl.common.native_types import ReadRequest
from sprawl.kafka.reads import read_ahead
from sprawl.kafka.reads.fetch import _read_together
from sprawl.kafka.reads.read_ahead import PageRead, ReadAhead
from sprawl.limits import DISK_PAGE_BUFFER_BYTES, KAFKA_READ_AHEAD_BYTES_MAX, MIB
from sprawl.log.read.pages import LARGE_PAGE


def want(offset, end=1000):
    return ReadRequest(1, 0, offset, since_ns=0, end=end, records=0)


def reading(results):
    def as_page(label):
        if not isinstance(label, str | int):
            return label
        return type("Page", (type(label),), {"memory_bytes": DISK_PAGE_BUFFER_BYTES})(label)

    remaining = map(as_page, results)
    return ReadAhead(lambda _, done: asyncio.get_running_loop().call_soon(done, next(remaining)))


def finished_read(end, factor=1):
    future = asyncio.get_running_loop().create_future()
    future.set_result(SimpleNamespace(end=end, memory_bytes=factor * DISK_PAGE_BUFFER_BYTES))
    return PageRead(future, time.monotonic())


async def test_a_prefetched_page_is_used_once():
    pages = reading(["prefetched", None])
    pages.prefetch(want(5))
    pages.prefetch(want(5))
    assert [await pages.page(want(5, end=2000)).future for _ in range(2)] == ["prefetched", None]


async def test_a_partly_sent_page_is_not_read_again():
    pages, previous = reading(["next"]), finished_read(10)
    pages.prefetch(want(9), previous)
    pages.prefetch(want(10), previous)
    assert pages.page(want(9)) is previous
    assert await pages.page(want(10)).future == "next"


async def test_a_slow_consumer_does_not_keep_old_pages(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr(read_ahead, "time", clock)
    now_s = 0
    first = SimpleNamespace(end=10, memory_bytes=DISK_PAGE_BUFFER_BYTES)
    pages = reading([first, "next", "first again", "next again"])
    for offset, now_s in enumerate((0, 15, 29)):
        read = pages.page(want(offset))
        assert await read.future is first, now_s
        pages.prefetch(want(offset + 1), read)
    now_s = 30
    assert await pages.page(want(3)).future == "first again"
    assert await pages.page(want(10)).future == "next again"


async def test_a_consumer_that_stays_on_a_partition_gets_large_pages_in_advance():
    requests = []
    pages = ReadAhead(lambda request, _: requests.append(request))
    pages.prefetch(want(0))
    pages.prefetch(want(5), finished_read(10))
    pages.prefetch(want(995), finished_read(1000))
    assert requests == [want(0), want(10)._replace(records=LARGE_PAGE + 4)]


@pytest.mark.parametrize(
    ("previous", "has_other_consumer", "expected"),
    [(2, False, 4), (4, False, 8), (8, False, 8), (4, True, 4), (8, True, 2), (20, False, 4)],
)
async def test_only_a_lone_consumer_gets_the_largest_pages(previous, has_other_consumer, expected):
    requests = []
    pages = ReadAhead(lambda request, _: requests.append(request))
    if has_other_consumer:
        pages.prefetch(want(500))
    pages.prefetch(want(5), finished_read(10, previous))
    assert requests[-1] == want(10)._replace(records=LARGE_PAGE + expected)


async def test_pages_shrink_as_consumers_use_up_the_limit():
    factors = []
    pages = ReadAhead(lambda request, _: factors.append(request.records % LARGE_PAGE or 1))
    for offset in range(20):
        pages.prefetch(want(offset), finished_read(offset))
    assert factors == [4, 4, 4, 2, 2, 2, 2, 2, 1, 1]


async def test_unused_pages_are_limited_and_expire(monkeypatch):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_AHEAD_S", 0)
    pages = reading(count())
    for offset in range(100):
        pages.prefetch(want(offset))
    await asyncio.sleep(0.01)
    assert await pages.page(want(0)).future == KAFKA_READ_AHEAD_BYTES_MAX // DISK_PAGE_BUFFER_BYTES


async def test_a_renewed_page_expires_later_than_the_others(monkeypatch):
    timers, now_s = [], 0
    monkeypatch.setattr(read_ahead, "time", SimpleNamespace(monotonic=lambda: now_s))
    pages = ReadAhead(lambda _, done: done(None))

    def loaded():
        return [offset for offset in (0, 1) if (1, 0, offset) in pages._pending]

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "call_later", lambda *timer: timers.append(timer))
        pages.prefetch(want(0))
        pages.prefetch(want(1))
        now_s = 0.25
        pages.prefetch(want(0))
        for expected_delay_s, expected in ((1, [0]), (0.25, [])):
            [(delay_s, expire, now_s)] = timers
            timers.clear()
            expire(now_s)
            assert (delay_s, loaded()) == (expected_delay_s, expected)
        assert not timers
        pages.prefetch(want(1))
        assert len(timers) == 1


@pytest.mark.parametrize(("connections", "served"), [(1, 1), (5, 5), (16, 16), (48, 48), (99, 48)])
async def test_connections_divide_the_limit(monkeypatch, connections, served):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_AHEAD_S", 600)
    pages, sizes = reading([]), []
    for _ in range(3):
        sizes.clear()
        for connection in range(connections):
            pages.prefetch_set(connection, lambda size: sizes.append(size) or asyncio.Future())
        assert sum(sizes) <= KAFKA_READ_AHEAD_BYTES_MAX
    assert sizes == [sizes[0]] * served
    assert connections > 1 or sizes == [4 * MIB]


async def test_page_sets_share_the_limit_with_pages_and_expire(monkeypatch):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_AHEAD_S", 0)
    pages, reads = reading(count()), [asyncio.Future() for _ in range(3)]
    unstarted = iter(reads)
    for connection in (0, 1, 1):
        pages.prefetch_set(connection, lambda _: next(unstarted))
    # Two buffers of 5 MiB leave room for 16 pages.
    for offset in range(100):
        pages.prefetch(want(offset))
    assert [pages.take_set(1), pages.take_set(1)] == [reads[2], None]
    await asyncio.sleep(0.01)
    assert (pages.take_set(0), await pages.page(want(0)).future) == (None, 16)
    assert [read.cancelled() for read in reads] == [True, True, False]


async def test_reads_that_outgrow_their_reservation_are_kept_only_within_the_limit(monkeypatch):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_AHEAD_S", 600)
    large = SimpleNamespace(memory_bytes=8 * MIB)
    pages = reading([large] * 4 + [None] * 4)
    for offset in range(4):
        pages.prefetch(want(offset))
    await asyncio.sleep(0.01)
    await asyncio.sleep(0)
    assert [await pages.page(want(offset)).future for offset in range(4)].count(large) == 3
    loaded = asyncio.Future()
    for connection in range(4):
        pages.prefetch_set(connection, lambda _: loaded)
    loaded.set_result(SimpleNamespace(page_set=large))
    await asyncio.sleep(0)
    assert [pages.take_set(connection) for connection in range(4)].count(loaded) == 3


async def test_a_partly_sent_page_is_kept_only_if_it_fits():
    pages, previous = reading(count()), finished_read(1000)
    previous.future.result().memory_bytes = KAFKA_READ_AHEAD_BYTES_MAX + 1
    pages.prefetch(want(9), previous)
    assert pages.page(want(9)) is not previous


@pytest.mark.parametrize(("ranges", "expected"), [([(0, 100)], 2), ([], 3)])
async def test_a_connection_backs_off_after_a_failed_read_plan(monkeypatch, ranges, expected):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_PLAN_BACKOFF_S", 0)
    pages, reader = reading([]), SimpleNamespace(read_plan=AsyncMock(return_value=None))
    fetch = SimpleNamespace(read_plan=lambda _: SimpleNamespace(ranges=lambda _: ranges))
    for connection in "aab":
        assert await _read_together(reader, pages, connection, fetch) is None
    assert reader.read_plan.call_count == expected
    await asyncio.sleep(0.01)
    await _read_together(reader, pages, "a", fetch)
    assert reader.read_plan.call_count == expected + 1
