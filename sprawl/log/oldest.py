"""Since when the oldest message is there, where the one before it went.

In: partitions whose time on disk, or in the cloud, may be too early. Out: an engine that knows it. Invariants:
a bounded number a second is looked up, those with the oldest times first, so that the time of a whole tier is
found first; a store that cannot be read is left alone for a while. Source: docs/design/disk.md, Figures.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Protocol

from sprawl._native import Lifespans, Page
from sprawl.clock import SECOND_NS, Clock
from sprawl.limits import (
    OLDEST_BATCHES_MAX,
    OLDEST_IN_CLOUD_MAX,
    OLDEST_ON_DISK_MAX,
    OLDEST_PAUSE_S,
)
from sprawl.log.pool import Run
from sprawl.log.reads import Want
from sprawl.log.retention import Stored
from sprawl.log.windows import IndexDamaged, Window, Windows

InDoubt = tuple[int, int, int, int]
"""Topic id, partition, and offsets ``[from, end)`` among which its oldest message is."""


class Engine(Protocol):
    """Who shows the times."""

    def take_doubts(self, is_cloud: bool, count_max: int) -> Sequence[InDoubt]:
        """Partitions whose time may be too early, each once."""

    def doubt_again(self, topic_id: int, partition: int, is_cloud: bool) -> None:
        """One of them was not looked up."""

    def find_on_disk(
        self, place: tuple[int, int], batches: Sequence[Stored], lifespans: Lifespans
    ) -> bool:
        """Whether the message was found among these batches."""

    def find_in_cloud(self, page: Page) -> bool:
        """Whether it was found in a page from the cloud."""


class OldestTimes:
    """Looks up the times of one log."""

    def __init__(
        self,
        windows: Windows,
        engine: Engine,
        *,
        clock: Clock,
        run: Run,
        mend: Callable[[Window], Awaitable[None]],
        read: Callable[[Want], Awaitable[Page | None]],
    ) -> None:
        self._windows = windows
        self._engine = engine
        self._clock = clock
        self._run = run
        self._mend = mend
        self._read = read
        self._cloud_from_ns = 0

    async def look(self) -> None:
        """Once a second: looks some of them up."""
        for topic_id, partition, offset, end in self._engine.take_doubts(False, OLDEST_ON_DISK_MAX):
            try:
                await self._look_on_disk((topic_id, partition), offset, end)
            except IndexDamaged as error:
                self._engine.doubt_again(topic_id, partition, False)
                await self._mend(error.window)
        if self._clock.monotonic_ns() < self._cloud_from_ns:
            return
        for topic_id, partition, offset, end in self._engine.take_doubts(True, OLDEST_IN_CLOUD_MAX):
            page = await self._read((topic_id, partition, offset, 0, end, 0))
            if page is None:
                self._cloud_from_ns = self._clock.monotonic_ns() + OLDEST_PAUSE_S * SECOND_NS
            # What is left of a partition is read a second later.
            if page is None or not self._engine.find_in_cloud(page):
                self._engine.doubt_again(topic_id, partition, True)

    async def _look_on_disk(self, place: tuple[int, int], offset: int, end: int) -> None:
        while found := await self._run(partial(self._next, place, offset, end)):
            batches, lifespans = found
            if self._engine.find_on_disk(place, batches, lifespans):
                return
            offset = batches[-1][0] + batches[-1][1]

    def _next(
        self, place: tuple[int, int], offset: int, end: int
    ) -> tuple[list[Stored], Lifespans] | None:
        """The next batches of a partition on disk, with the lifetimes of their records; None: no more."""
        inside = takewhile(lambda batch: batch.base < end, self._windows.batches(*place, offset))
        located = list(islice(inside, OLDEST_BATCHES_MAX))
        if not located:
            return None
        stored = [(batch.base, batch.records, batch.length, batch.append_ns) for batch in located]
        return stored, self._windows.lifespans_of(*place, located)
