"""A partition's time index: a tree of offset ranges, each with an upper bound of its timestamps."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from heapq import heappop, heappush
from typing import Final

from sprawl.broker.timestamps.pages import PageStore
from sprawl.common.native_types import IndexedPartition
from sprawl.log.checkpoint.time_index import (
    ROOT,
    ROOT_LEVEL,
    Span,
    clip,
    decode_page,
    encode_page,
    page_key,
    split_page,
    summarize,
)

_LEAF: Final = -1


class TimeIndex:
    """The index of a partition's offsets at one moment. ``lock`` serializes its updates.

    The leaves cover all offsets. Those from ``recent_start`` on are tracked by the engine.
    """

    def __init__(self, pages: PageStore, lock: asyncio.Lock, partition: IndexedPartition) -> None:
        self._pages: Final = pages
        self._lock: Final = lock
        self.partition: Final = partition
        self.recent: Final = list(map(Span._make, partition.recent_spans))
        self.recent_start: Final = self.recent[0].start if self.recent else ROOT.end

    def by_offset(self, start: int, end: int, bound_ms_min: int) -> AsyncIterator[Span]:
        """Yield the leaves in ``[start, end)`` whose bound is at least ``bound_ms_min``."""
        return self._leaves(start, end, bound_ms_min, lambda _: 0)

    def by_bound(self, start: int, end: int) -> AsyncIterator[Span]:
        """Yield the leaves that may have timestamps, by descending bound and then by offset."""
        return self._leaves(start, end, 0, lambda span: -span.bound_ms)

    async def update(self, spans: Sequence[Span], *, is_durable: bool = True) -> None:
        """Replace the leaves that cover the committed offsets of adjacent ``spans``.

        Without ``is_durable``, the change may stay in memory. A follower changes nothing.
        """
        if not self.partition.is_leader:
            return
        async with self._lock:
            changed: dict[bytes, bytes] = {}
            await self._replace(ROOT_LEVEL, ROOT, spans, changed)
            self._pages.cache(self.partition, changed)
            if is_durable or len(changed) > 1:
                self._pages.write(self.partition.slot, changed)

    async def _leaves(
        self, start: int, end: int, bound_ms_min: int, rank: Callable[[Span], int]
    ) -> AsyncIterator[Span]:
        heap: list[tuple[int, Span, int]] = []

        def push(spans: Sequence[Span], level: int, limit: int) -> None:
            for span in clip(spans, start, limit) if level == _LEAF else spans:
                if span.bound_ms >= bound_ms_min and max(start, span.start) < min(limit, span.end):
                    heappush(heap, (rank(span), span, level))

        stored_end = min(end, self.recent_start)
        push(self.recent, _LEAF, end)
        push([ROOT], ROOT_LEVEL, stored_end)
        while heap:
            _, span, level = heappop(heap)
            if level == _LEAF:
                yield span
            else:
                push(await self._children(level, span), level - 1, stored_end)

    async def _children(self, level: int, parent: Span) -> list[Span]:
        key = page_key(self.partition.id, level, parent.end)
        return decode_page(await self._pages.get(self.partition, key), parent)

    async def _replace(
        self, level: int, parent: Span, spans: Sequence[Span], changed: dict[bytes, bytes]
    ) -> list[Span]:
        """Put ``spans`` below ``parent``, and return the spans that take its place."""
        old, start, end = await self._children(level, parent), spans[0].start, spans[-1].end
        if level == 0:
            new = [*clip(old, parent.start, start), *spans, *clip(old, end, parent.end)]
        else:
            new = []
            for child in old:
                if start < child.end and child.start < end:
                    inside = clip(spans, child.start, child.end)
                    new += await self._replace(level - 1, child, inside, changed)
                else:
                    new.append(child)
        if new == old:
            return [parent]
        pages = split_page(level, new)
        for page in pages:
            changed[page_key(self.partition.id, level, page[-1].end)] = encode_page(page)
        return list(map(summarize, pages))
