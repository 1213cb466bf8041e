"""Prefetched pages are used once, and are limited in number and age."""

import asyncio
from unittest.mock import AsyncMock

from sprawl.errors import Unavailable
from sprawl.kafka.reads import read_ahead
from sprawl.kafka.reads.read_ahead import ReadAhead
from sprawl.limits import KAFKA_READ_AHEAD_PAGES_MAX


def want(offset, end=1000):
    return 1, 0, offset, 0, end, 0


async def test_a_prefetched_page_is_used_once():
    pages = ReadAhead(AsyncMock(side_effect=["prefetched", Unavailable("disk error")]))
    pages.prefetch(want(5))
    pages.prefetch(want(5))
    await asyncio.sleep(0)
    assert [await pages.page(want(5, end=2000)) for _ in range(2)] == ["prefetched", None]


async def test_unused_pages_are_limited_and_expire(monkeypatch):
    monkeypatch.setattr(read_ahead, "KAFKA_READ_AHEAD_S", 0)
    pages = ReadAhead(AsyncMock(side_effect=range(1000)))
    for offset in range(100):
        pages.prefetch(want(offset))
    await asyncio.sleep(0.01)
    assert await pages.page(want(0)) == KAFKA_READ_AHEAD_PAGES_MAX
