"""Lease messages for a worker's free capacity, from one or more subscriptions in priority order.

A subscription with a backlog is pulled without waiting, and that request also acknowledges the
messages that have finished since the last one. An empty subscription has a long poll in the
background, and its acknowledgements are sent separately. If handlers are quick, a pull also prefetches,
and further pulls refill the buffer in the background. Priorities apply when a message starts.

A long poll can return after another subscription has taken the capacity. Its messages are buffered
briefly, because they have already counted against a rate limit and would count again if released.

Every pull is marked as a prefetch, so a message uses an attempt only once it may have started. The
starts that a node has to confirm share one request, which is sent when they have free capacity.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from sprawl.client import bounds
from sprawl.client._worker_source import Source, release
from sprawl.client.ack_batcher import Effect
from sprawl.client.lease import LeasedMessage

_LINGER_S_MAX: Final = 0.05
_REFILL_WAIT_S: Final = 2.0


class Puller:
    """Pulls messages and passes them to ``start``.

    Args:
        sources: Open subscriptions, highest priority first.
        free_count: Returns the number of messages that can start now.
        start: Starts the handler for a message.
        wait_s: Duration of a long poll.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        free_count: Callable[[], int],
        start: Callable[[Source, LeasedMessage], None],
        wait_s: float,
    ) -> None:
        self._sources = sources
        self._free_count = free_count
        self._start = start
        self._wait_s = wait_s
        self._changed = asyncio.Event()
        # The pending acks of messages with confirmed starts, which may have no attempt left.
        self._acks_before_start: set[asyncio.Future[Effect]] = set()
        self.is_stopping = False

    def wake(self) -> None:
        """Report that a handler has finished."""
        self._changed.set()

    def stop(self) -> None:
        """Make ``run`` release the messages of its pending pulls and return."""
        self.is_stopping = True
        self._changed.set()
        for source in self._sources:
            source.release_buffered()

    async def wait_for_refills(self) -> None:
        """Wait briefly for prefetches. Cancelling one would leave its messages leased."""
        if refills := [one.refill for one in self._sources if one.refill is not None]:
            await asyncio.wait(refills, timeout=_REFILL_WAIT_S)

    def defer_ack(self, source: Source, message: LeasedMessage) -> bool:
        """Acknowledge a message in the background. Return False if the caller has to do it."""
        if self.is_stopping:
            return False
        if message.lease.requires_start_confirmation:
            # If the next handler crashed the worker first, this message could become a dead letter.
            result = source.track(message, message.ack())
            self._acks_before_start.add(result)
            result.add_done_callback(self._acks_before_start.discard)
        elif source.long_poll is None:
            source.finished.append(message)  # The next pull carries the ack.
        else:
            return False
        return True

    async def run(self) -> None:
        """Pull until ``stop`` is called. Raise the error of a pull that cannot be retried."""
        try:
            while not self.is_stopping or self._pending_pulls():
                self._changed.clear()
                await self._fill_free_capacity()
                await self._changed.wait()
        finally:
            self.stop()
            pulls = self._pending_pulls()
            for pull in pulls:
                pull.cancel()
            await asyncio.gather(*pulls, return_exceptions=True)

    def _pending_pulls(self) -> list[asyncio.Task[Any]]:
        return [pull for one in self._sources for pull in (one.long_poll, one.refill) if pull]

    async def _fill_free_capacity(self) -> None:
        """Offer the free capacity to each subscription once, up to the first with a backlog."""
        for source in self._sources:
            if (poll := source.long_poll) is not None and poll.done():
                source.long_poll = None
                # A busy worker cannot poll again now, so messages may arrive unnoticed.
                source.is_empty = (
                    len(poll.result()) < source.long_poll_count and self._free_count() > 0
                )
                source.buffer(poll.result(), self._wait_s)
                await self._start_buffered(source, self._free_count())
                self._changed.set()
            if (refill := source.refill) is not None and refill.done():
                source.refill = None
                refill.result()
                self._refill(source)
                self._changed.set()
        for source in reversed(self._sources):
            if source.turns_count:
                await self._pull(source, source.turns_count, is_turn=True)
        for source in self._sources:
            await self._pull(source, bounds.PAGE_MESSAGES_MAX, is_turn=False)
            if not source.is_empty and source.long_poll is None:
                # It also gets the capacity that was freed during its pull, in the next round.
                _flush_acks(self._sources[source.rank + 1 :])
                break
        if not self._free_count():
            _flush_acks(self._sources)
            # A busy worker starts no long poll, so it pulls these before any lower priority.
            for source in self._sources[:-1]:
                source.is_empty = False

    async def _pull(self, source: Source, count_max: int, *, is_turn: bool) -> None:
        """Start up to ``count_max`` messages of a subscription, or begin its long poll."""
        count = min(self._free_count(), count_max)
        if count <= 0 or self.is_stopping or source.long_poll is not None:
            return
        source.skipped_count = 0
        source.window.share = 1 / (bounds.PRIORITY_RATIO * source.rank) if is_turn else 1
        if source.buffered:
            started_count = await self._start_buffered(source, count)
            self._changed.set()
            await self._pull(source, count_max - started_count, is_turn=is_turn)
            return
        if source.is_empty and not source.finished:
            self._start_long_poll(source)
            return
        began_s = time.monotonic()
        if source.refill is None and source.window.size:
            self._start_refill(source, count + source.window.size)
        if source.refill is None:
            source.is_empty = await source.pull(count, self._wait_s) < count
        else:
            await source.refill
            source.refill = None
            source.is_empty = not source.can_refill and len(source.buffered) < count
        await self._start_buffered(source, min(self._free_count(), count_max))
        if source.is_empty and source is not self._sources[-1]:
            # The pull may have overtaken a release, whose messages precede the lower priorities.
            if await source.wait_for_release():
                source.is_empty = False
            elif self._free_count() > 0 and not self.is_stopping:
                self._start_long_poll(source)  # Lower priorities may take all capacity next.
        if self._free_count():
            if not source.is_empty and not source.is_prefetching:
                await self._linger(count, (time.monotonic() - began_s) / 2)
            self._changed.set()

    def _start_long_poll(self, source: Source) -> None:
        source.flush_acks()
        source.long_poll_count = self._free_count()
        source.long_poll = asyncio.create_task(
            source.subscription.fetch(source.long_poll_count, self._wait_s, prefetch=True),
            name=f"pull of {source.subscription.name}",
        )
        source.long_poll.add_done_callback(lambda _: self._changed.set())

    def _refill(self, source: Source) -> None:
        """Pull in the background once a third of the prefetch window is unused."""
        if source.refill is not None or not source.can_refill or self.is_stopping:
            return
        size = source.window.size
        count = size + int(self._free_count() * source.window.share) - len(source.buffered)
        if size and count >= size / 3:
            self._start_refill(source, count)

    def _start_refill(self, source: Source, count: int) -> None:
        async def prefetch() -> None:
            await source.pull(count, None)
            if self.is_stopping:
                source.release_buffered()

        source.refill = asyncio.create_task(prefetch(), name=f"pull of {source.subscription.name}")
        source.refill.add_done_callback(lambda _: self._changed.set())

    async def _linger(self, last_count: int, timeout_s: float) -> None:
        """Wait briefly for handlers to finish if the next pull would be much smaller than the last.

        Otherwise small and large pulls keep alternating. That halves the throughput of quick
        handlers, and a node that alternates between partitions sends little from half of them.
        """
        if self._free_count() >= last_count // 2:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s, _LINGER_S_MAX)):
                while not self.is_stopping and self._free_count() < last_count:
                    self._changed.clear()
                    await self._changed.wait()

    async def _start_buffered(self, source: Source, count: int) -> int:
        """Start up to ``count`` buffered messages, and return their number."""
        if self.is_stopping:
            source.release_buffered()
        started = source.take(count)
        if started and (
            self._acks_before_start or any(one.lease.needs_confirmation for one in started)
        ):
            await self._confirm_starts(source, started)
        for message in started:
            lease = message.lease
            if lease.is_lost or lease.needs_confirmation or self.is_stopping:
                release(message)
            else:
                lease.is_started = True
                self._start(source, message)
        for lower in self._sources[source.rank + 1 :]:
            if lower.long_poll is None:
                lower.skipped_count += len(started)
        if source.buffered:
            source.is_empty = False
        self._refill(source)
        return len(started)

    async def _confirm_starts(self, source: Source, messages: list[LeasedMessage]) -> None:
        """Wait for the confirmations that these messages need, and for the urgent acks."""
        acks, confirm = list(self._acks_before_start), source.subscription.confirm_start
        try:
            await asyncio.gather(*(confirm(m) for m in messages if m.lease.needs_confirmation))
            if acks:
                await asyncio.wait(acks)
        except BaseException:
            for message in messages:
                release(message)
            raise
        now_s = asyncio.get_running_loop().time()
        for message in messages:  # The wait may have lasted as long as an outage.
            message.lease.is_lost |= message.lease.until_s <= now_s


def _flush_acks(sources: Sequence[Source]) -> None:
    for source in sources:
        if not source.is_prefetching:
            source.flush_acks()
