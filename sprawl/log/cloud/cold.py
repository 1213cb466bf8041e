"""Reads of what lies in the cloud alone.

In: what a reader wants and the range of a segment that begins it. Out: a page, as from disk.
Invariants: what the manifest does not vouch for is never given out; the files' bytes stay in the
worker process, which fetches, verifies, keeps and decodes them (``reading.py``): only finished
batches come here; while somebody reads on, what follows is fetched ahead.
Source: docs/design/cloud.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol, TypeVar

import msgspec

from sprawl._native import Page
from sprawl.errors import LogDamaged, ObjectNotFound, SprawlError, StoreRefused
from sprawl.limits import (
    COLD_FETCHES_MAX,
    COLD_SEGMENTS_MAX,
    DAMAGED_LISTED_MAX,
    DISK_PAGE_BYTES,
)
from sprawl.log.cloud.cold_page import PageAsked, PageFound, Place
from sprawl.log.cloud.prefix import Prefix
from sprawl.log.reads import ColdWant, Parts, Want
from sprawl.log.stats import DamagedRange
from sprawl.worker.frames import Body
from sprawl.worker.host import BACKGROUND, URGENT
from sprawl.worker.work import Answer

_log: Final = logging.getLogger("sprawl.log")
T = TypeVar("T")


class Calling(Protocol):
    """The part of ``RemoteStore`` that reads use."""

    async def call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        urgency: int = BACKGROUND,
    ) -> Answer:
        """A request to the worker that uses the store."""


class Run(Protocol):
    """Runs a function on a pool thread."""

    def __call__(self, work: Callable[[], T], /) -> Awaitable[T]:
        """Its result."""


class ColdStats(msgspec.Struct):
    """Counts since the start; ``kept_reads`` needed no request."""

    reads: int = 0
    requests: int = 0
    fetched_bytes: int = 0
    kept_reads: int = 0
    failed: int = 0


class ColdReads:
    """Cold pages of one node; on its loop. ``look`` says what follows an offset, in which tier.

    ``check_store`` says why the store as a whole cannot be used, nothing when it can; ``pass_over`` whether
    what is missing there was over, so that who moves has removed it.
    """

    def __init__(
        self,
        store: Calling,
        prefix: Prefix,
        *,
        run: Run,
        look: Callable[[Want, int], ColdWant | Parts],
        check_store: Callable[[], Awaitable[str]],
        pass_over: Callable[[ColdWant], bool],
    ) -> None:
        self.stats: Final = ColdStats()
        self.damaged_count = 0
        self._damaged: dict[tuple[int, int, int], DamagedRange] = {}
        self._store = store
        self._prefix = prefix
        """Below which the objects lie; a replica that waits learns it later."""
        self._run = run
        self._look = look
        self._check_store = check_store
        self._pass_over = pass_over
        self._places = asyncio.Semaphore(COLD_FETCHES_MAX)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_stopped = False

    @property
    def damaged(self) -> tuple[DamagedRange, ...]:
        """What reads found damaged since the start, at most ``DAMAGED_LISTED_MAX`` of it."""
        return tuple(self._damaged.values())

    def read(self, want: ColdWant, done: Callable[[Page | None], None]) -> None:
        """Reads a page and calls ``done`` in the loop; None when the store cannot be read now."""

        async def act() -> None:
            page = None
            try:
                page = await self.page(want)
            except SprawlError as error:
                self.stats.failed += 1
                if not self._is_stopped:
                    _log.error("the cloud tier cannot be read: %s", error.detail)
            finally:
                # Whoever waits is told in any case.
                done(page)

        self._start(act())

    async def stop(self) -> None:
        """Ends what is under way; who waits for it is told None. What fails from then on is not reported."""
        self._is_stopped = True
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def page(self, cold: ColdWant) -> Page:
        """What ``cold`` asks for, as much as a page takes, on through segments and disk.

        Where an object is gone or not what its manifest says, the offsets of its range are a gap.
        Raises StoreUnreachable, StoreRefused, Timeout, WorkerLost.
        """
        self.stats.reads += 1
        want, found = cold.want, _Found([], [], 0)
        following: ColdWant | Parts = cold
        for _ in range(COLD_SEGMENTS_MAX):
            if isinstance(following, Parts):
                found.take_parts(following)
                break
            await self._take(following, found)
            is_cut = found.end < min(following.end, following.found.last + 1)
            is_enough = 0 < want[5] <= found.records
            if is_cut or is_enough or found.end >= want[4] or found.size >= DISK_PAGE_BYTES:
                break
            rest = (want[0], want[1], found.end, 0, want[4], want[5] and want[5] - found.records)
            left = DISK_PAGE_BYTES - found.size
            following = await self._run(partial(self._look, rest, left))
        return await self._run(partial(_page_of, want, found))

    async def _take(self, cold: ColdWant, found: "_Found") -> None:
        for is_anew in (False, True):
            try:
                found.take(*await self._envelopes(cold, DISK_PAGE_BYTES - found.size, is_anew))
            except StoreRefused:
                # Whoever looks at the tier is to be told, too.
                await self._check_store()
                raise
            except (LogDamaged, ObjectNotFound) as error:
                # What came over the network may be at fault: once more, nothing kept.
                if is_anew:
                    # What the bucket of another log has, or a missing one, says nothing of this log's.
                    if why := await self._check_store():
                        raise StoreRefused(why) from error
                    if isinstance(error, ObjectNotFound) and await self._run(
                        partial(self._pass_over, cold)
                    ):
                        found.end = min(cold.found.last + 1, cold.end)
                        return
                    gap = _gap(cold, error)
                    found.take_gap(gap.first, gap.end)
                    self._note_damage(cold, gap)
            else:
                return

    def _note_damage(self, cold: ColdWant, gap: DamagedRange) -> None:
        """Counts what a segment has of a partition once, however many reads miss offsets of it."""
        place = (gap.topic_id, gap.partition, cold.found.first)
        known = self._damaged.get(place)
        if known is not None:
            first, end = min(known.first, gap.first), max(known.end, gap.end)
            self._damaged[place] = replace(gap, first=first, end=end)
            return
        self.damaged_count += 1
        if len(self._damaged) < DAMAGED_LISTED_MAX:
            self._damaged[place] = gap

    async def _envelopes(
        self, cold: ColdWant, bytes_max: int, is_anew: bool
    ) -> tuple[Body, int, int]:
        """Envelopes from a segment that begin with what is wanted, the offset after them, and how many they hold."""
        topic_id, partition, offset, since_ns, _, records_max = cold.want
        first = max(offset, cold.found.first)
        asked = PageAsked(
            prefix=self._prefix.path,
            topic_id=topic_id,
            partition=partition,
            offset=first,
            since_ns=since_ns,
            records_max=records_max,
            bytes_max=bytes_max,
            is_anew=is_anew,
        )
        async with self._places:
            answer = await self._store.call(
                "segments.page", msgspec.to_builtins(asked), cold.found.piece, urgency=URGENT
            )
        page = msgspec.convert(answer.members, PageFound)
        self._count(page.requests, page.fetched_bytes)
        self.stats.kept_reads += page.requests == 0
        if page.ahead is not None:
            self._start(self._read_ahead(page.ahead))
        end = min(page.end, cold.end)
        return answer.body, end, min(page.records, end - first)

    async def _read_ahead(self, place: Place) -> None:
        try:
            answer = await self._store.call("segments.ahead", {"place": place})
        except SprawlError as error:
            # Whoever wants it will ask, and be told.
            _log.debug("read-ahead of %s failed: %s", place[0], error.detail)
        else:
            found = msgspec.convert(answer.members, dict[str, int])
            self._count(found["requests"], found["fetched_bytes"])

    def _count(self, requests: int, fetched_bytes: int) -> None:
        self.stats.requests += requests
        self.stats.fetched_bytes += fetched_bytes

    def _start(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        task = asyncio.get_running_loop().create_task(work, name="log.cold-read")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


class _Found(msgspec.Struct):
    """A page in the making: everything up to ``end``."""

    parts: list[Body]
    gaps: list[tuple[int, int]]
    end: int
    size: int = 0
    records: int = 0

    def take(self, envelopes: Body, end: int, records: int) -> None:
        """Envelopes of a segment."""
        self.parts.append(envelopes)
        self.records += records
        self.size += len(envelopes)
        self.end = end

    def take_gap(self, first: int, end: int) -> None:
        """Offsets that cannot be read."""
        self.gaps.append((first, end))
        self.end = end

    def take_parts(self, parts: Parts) -> None:
        """What follows on disk; where something there is damaged, the next read says so."""
        if len(parts.sound) == len(parts.data) and not parts.gaps:
            self.parts += parts.sound
            self.end = parts.end


def _page_of(want: Want, found: _Found) -> Page:
    try:
        parts = [memoryview(part).toreadonly() for part in found.parts]
        return Page(want, found.end, parts, found.gaps, is_cold=True)
    except ValueError as error:
        # Row groups were checked before they were decoded, so this came from disk or is a defect.
        raise LogDamaged(f"topic id {want[0]:x}, partition {want[1]}: {error}") from error


def _gap(cold: ColdWant, error: SprawlError) -> DamagedRange:
    topic_id, partition, offset, *_ = cold.want
    end = min(cold.found.last + 1, cold.end)
    first = max(offset, cold.found.first)
    _log.error(
        "damaged segment: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
        topic_id,
        partition,
        first,
        end,
        error.detail,
    )
    return DamagedRange(topic_id, partition, first, end, error.detail)
