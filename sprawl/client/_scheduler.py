"""Decide when a consumer pulls, starts, acknowledges and releases messages.

This is a state machine without I/O or a clock. The worker and the Celery transport run it through
``_puller``. ``clients/js/src/scheduler.ts`` is a port, and both must pass the scenarios in
``tests/clients/scheduler_scenarios.json``.

A source with a backlog is pulled without waiting, and lower priorities wait for that pull. An empty
source has a long poll, which holds up nothing. Either request carries the pending acks.

A waiting worker therefore sends one request per job. The node applies a poll's acks at once, and
reports their results when the poll ends. An explicit ``ack()`` is always a request of its own,
because the application can await it.

| Rule | Reason |
|---|---|
| If a poll is waiting, an ack opens another for the freed capacity, up to four | It replaces both the ack's request and the next poll |
| Of the polls that end empty, only the last is renewed | An idle subscription needs one |
| An ack goes alone if its lease could end during the poll | A stale ack must be repeated at once |
| Polls stop after a second without capacity | Another worker could start their jobs |
| A full poll for one job is a backlog only many times in a row, or if another source competes | Otherwise each job would cause an empty pull |
| Acks wait up to a second for a pending pull or a prefetched batch | They share the next pull's commit |
| If little capacity is free after a full pull, the next waits up to half a round trip | Otherwise small and large pulls alternate |

The Celery transport differs in these rules:

| Rule | Reason |
|---|---|
| Celery's prefetch limit is the capacity, and there is no window | The application sets it |
| A worker with one process, or a Kombu consumer, has one request at a time per queue | Tasks arrive in order |
| Otherwise, with a third of that limit free, a backlog is pulled although a pull is pending | A pull waits for a commit as well as a round trip |
| A response waits up to 20 ms for that of an earlier pull | Parallel tasks start nearly in order |
| Queues of one priority take turns, and a lower priority waits for an empty response | As on Redis |
| A pull holds up other queues for at most a second | Its queue may be unavailable |
"""

import math
import sys
from collections import deque
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from sprawl.client import bounds
from sprawl.client._prefetch import PrefetchWindow

_POLL_WAIT_S_MAX: Final = 10.0
# The time for which a poll may outlast the capacity that it asked for.
_POLL_GRACE_S: Final = 1.0
# A poll for one message is also full without a backlog. This many in a row count as a backlog.
_FULL_POLLS_MAX: Final = 64
_HOLD_S: Final = 1.0
_LINGER_S_MAX: Final = 0.05
_RELEASE_WAIT_S: Final = 2.0
_SLOW_PULL_S: Final = 1.0


def poll_wait_s(lease_s: float) -> float:
    """Return the duration of a long poll. After half a lease, its starts would need a confirmation."""
    return min(lease_s / 3, _POLL_WAIT_S_MAX)


@dataclass(eq=False, slots=True)
class SourceState[M]:
    """The scheduling state of one subscription, whose messages have the type ``M``.

    Attributes:
        rank: 0 is the highest priority. Sources of equal rank take turns.
        wait_s: The duration of a long poll.
        window: Sizes the prefetch. None turns prefetching off.
        polls_max: The number of long polls that may wait at once.
        overlap_count: The free capacity for which a backlog is pulled although a pull is pending.
            This hides the round trip of a consumer that may not prefetch.
        is_paused: Set by the consumer to prevent new pulls.
    """

    rank: int
    wait_s: float
    window: PrefetchWindow | None = None
    polls_max: int = 4
    overlap_count: int = sys.maxsize
    is_paused: bool = False
    is_closed: bool = False
    # Leased messages that wait for capacity, each with the time at which to release it.
    buffer: deque[tuple[float, M]] = field(default_factory=deque)
    # Finished messages that no request has carried yet. The consumer adds them until it closes.
    acks: list[M] = field(default_factory=list)
    # The pending pulls that do not wait, oldest first. There are no polls meanwhile.
    pulls: list[Pull[M]] = field(default_factory=list)
    polls: list[Pull[M]] = field(default_factory=list)
    # Whether the last response showed that nothing is left, and nothing can have arrived unnoticed.
    is_empty: bool = False
    full_polls_count: int = _FULL_POLLS_MAX
    # Until then, handlers are expected to finish the last prefetch and cause another pull.
    prefetched_until_s: float = -math.inf
    can_refill: bool = False
    # Messages started at higher priorities for which this source has not had a turn.
    skipped_count: int = 0
    last_pull_number: int = 0
    releases_count: int = 0
    release_until_s: float = -math.inf
    # Until ``linger_until_s``, the next pull waits for this much capacity.
    linger_count: int = 0
    linger_until_s: float = -math.inf
    unusable_since_s: float = math.inf


@dataclass(eq=False, slots=True)
class Pull[M]:
    """Acknowledge ``acks`` and lease up to ``count`` messages. Report it to ``Scheduler.complete``."""

    source: SourceState[M]
    count: int
    wait_s: float
    acks: list[M]
    # The part of ``count`` for which there was free capacity. The rest is prefetched.
    reserved_count: int
    began_s: float
    is_stopping: bool = False
    may_precede_release: bool = False

    @property
    def is_prefetch(self) -> bool:
        """Whether it asks for more messages than can start."""
        return self.count > self.reserved_count


class StopPoll[M](NamedTuple):
    """End a long poll early. It still completes, possibly with messages."""

    pull: Pull[M]


class Start[M](NamedTuple):
    """Process messages. They use the consumer's capacity from now on."""

    source: SourceState[M]
    messages: list[M]


class Ack[M](NamedTuple):
    """Acknowledge messages in a request of their own."""

    source: SourceState[M]
    messages: list[M]


class Release[M](NamedTuple):
    """Return messages without using an attempt. Report it to ``Scheduler.confirm_release``."""

    source: SourceState[M]
    messages: list[M]


type Action[M] = Pull[M] | StopPoll[M] | Start[M] | Ack[M] | Release[M]


class Scheduler[M]:
    """Divides a consumer's capacity between its sources. Call ``advance`` after every change.

    Args:
        is_strict: Schedule as Celery expects. A lower priority gets no turns and waits for an empty
            response from each higher one, but not for a slow pull. A message that finds no capacity
            is released at once.

    Attributes:
        wake_s: The time at which to call ``advance`` even if nothing has changed.
    """

    def __init__(self, *, is_strict: bool = False) -> None:
        self.wake_s = math.inf
        self._is_strict = is_strict
        self._sources: list[SourceState[M]] = []
        self._ranks: list[list[SourceState[M]]] = []
        self._actions: list[Action[M]] = []
        self._pulls_count = 0
        self._now_s = 0.0
        self._free_count = 0
        # The free capacity for which no pull is pending.
        self._unreserved_count = 0

    def add(self, source: SourceState[M]) -> None:
        """Start to pull from a source."""
        self._set_sources([*self._sources, source])

    def close(self, source: SourceState[M], now_s: float) -> None:
        """Stop pulling from a source, send its acks and release its messages."""
        source.is_closed = True
        self._set_sources([one for one in self._sources if one is not source])
        self.release_buffer(source, now_s)
        self._stop_polls(source)

    def release_buffer(self, source: SourceState[M], now_s: float) -> None:
        """Return the buffered messages, so that other consumers can start them."""
        self._flush_acks(source)
        source.prefetched_until_s = -math.inf
        if source.window is not None:
            source.window.reset()
        if source.buffer:
            self._actions.append(Release(source, [message for _, message in source.buffer]))
            source.buffer.clear()
            source.releases_count += 1
            source.release_until_s = now_s + _RELEASE_WAIT_S

    def confirm_release(self, source: SourceState[M]) -> None:
        """Record the end of a ``Release``, whatever its result."""
        source.releases_count -= 1
        source.is_empty = False
        if not source.releases_count:
            source.release_until_s = -math.inf
        for pull in source.pulls:
            pull.may_precede_release = True

    def complete(
        self, pull: Pull[M], messages: list[M], received_count: int, hold_s: float, now_s: float
    ) -> None:
        """Record the response to a pull. Call ``advance`` with the same time next.

        Args:
            pull: The action.
            messages: The messages to start.
            received_count: The size of the response, including messages that need no start.
            hold_s: The shortest time for which the messages may wait for capacity.
            now_s: The current time.
        """
        source, window, pull_s = pull.source, pull.source.window, now_s - pull.began_s
        is_full = received_count >= pull.count
        has_more = received_count >= max(pull.reserved_count, 1)
        if not pull.wait_s:
            source.pulls.remove(pull)
            source.full_polls_count = _FULL_POLLS_MAX if has_more else 0
            if window is not None:
                window.record_round_trip(pull_s)
            if is_full and not pull.is_prefetch:
                source.linger_count = min(pull.count, source.overlap_count)
                source.linger_until_s = now_s + min(pull_s / 2, _LINGER_S_MAX)
        else:
            source.polls.remove(pull)
            step = 1 if pull.count == 1 else _FULL_POLLS_MAX
            source.full_polls_count = source.full_polls_count + step if is_full else 0
        # In a cluster, a response can be short while other nodes have messages.
        is_short = not received_count if self._is_strict else not has_more
        source.is_empty = is_short and not pull.may_precede_release and not pull.is_stopping
        source.can_refill = pull.is_prefetch and is_full
        if window is not None and not is_full:
            window.record_short_response(received_count)
        if window is not None and pull.is_prefetch:
            hold_s = max(hold_s or -math.inf, window.hold_s(pull_s))
        elif not self._is_strict:
            hold_s = max(hold_s, _HOLD_S)
        until_s = now_s + hold_s
        # A rate limit can hold messages for minutes, which acks must not wait for.
        source.prefetched_until_s = min(until_s, now_s + _HOLD_S) if pull.is_prefetch else -math.inf
        source.buffer.extend([(until_s, message) for message in messages])
        if source.is_closed:
            self.release_buffer(source, now_s)

    def advance(self, free_count: int, now_s: float) -> list[Action[M]]:
        """Return what to do now, given the number of messages that can start."""
        self._now_s, self.wake_s = now_s, math.inf
        self._free_count = self._unreserved_count = max(free_count, 0)
        for source in self._sources:
            if source.buffer and source.buffer[0][0] < now_s:
                self.release_buffer(source, now_s)
            if self._free_count and not source.is_paused:
                source.unusable_since_s = math.inf
        if len(self._ranks) > 1 and not self._is_strict:
            for source in reversed(self._sources):
                self._offer_turn(source)
        for sources in self._ranks:
            if not self._unreserved_count or self._offer(sources):
                break
        for source in self._sources:
            self._maintain(source)
        actions, self._actions = self._actions, []
        return actions

    def _set_sources(self, sources: list[SourceState[M]]) -> None:
        self._sources = sorted(sources, key=lambda source: source.rank)
        self._ranks = [list(same) for _, same in groupby(self._sources, lambda one: one.rank)]

    def _offer_turn(self, source: SourceState[M]) -> None:
        """Give a lower priority its share of the capacity, so that it cannot starve."""
        ratio = bounds.PRIORITY_RATIO * source.rank
        if not ratio or not (count := min(source.skipped_count // ratio, self._unreserved_count)):
            return
        if source.window is not None:
            source.window.share = 1 / ratio
        if source.buffer:
            # Higher priorities start messages during its pulls, so it keeps the turns that are left.
            source.skipped_count -= ratio * self._start(source, count)
            return
        if not source.pulls:
            self._request(source, count, is_contended=True)
        if source.pulls:
            self._unreserved_count -= count

    def _offer(self, sources: list[SourceState[M]]) -> bool:
        """Offer the capacity to the sources of one rank. Return whether lower ranks must wait."""
        if len(sources) > 1:
            sources.sort(key=lambda source: source.last_pull_number)
        for source in sources:
            if source.window is not None:
                source.window.share = 1
            if self._start(source, self._unreserved_count):
                source.skipped_count = 0
        if not (count := self._unreserved_count):
            return True
        for source in sources:
            if source.pulls and self._is_awaited(source):
                count -= sum(pull.reserved_count for pull in source.pulls)
        for source in sources:
            if source.pulls and not self._may_overlap(source, count):
                continue
            if not self._is_delayed(source):
                count -= self._request(source, count, is_contended=self._is_contended(source))
        return any(map(self._is_awaited, sources)) or count <= 0

    def _start(self, source: SourceState[M], count: int) -> int:
        """Start up to ``count`` buffered messages, and return their number."""
        buffer = source.buffer
        if not (count := min(count, len(buffer))):
            return 0
        self._actions.append(Start(source, [buffer.popleft()[1] for _ in range(count)]))
        self._free_count -= count
        self._unreserved_count -= count
        for lower in self._sources:
            if lower.rank > source.rank and not lower.polls:
                lower.skipped_count += count
        if self._free_count >= source.linger_count // 2:
            source.linger_until_s = -math.inf
        return count

    def _request(self, source: SourceState[M], count: int, *, is_contended: bool) -> int:
        """Pull up to ``count`` messages, or begin a long poll. Return the capacity that it reserves."""
        if source.is_paused:
            return 0
        has_backlog = is_contended or source.full_polls_count >= _FULL_POLLS_MAX
        if source.polls:
            # This saves the request of the acks. With a backlog, polls would never give way to pulls.
            if source.acks and len(source.polls) < source.polls_max and not has_backlog:
                self._poll(source, self._free_count - sum(poll.count for poll in source.polls))
        elif source.is_empty or not has_backlog:
            self._poll(source, self._free_count)
        elif count > 0:
            prefetch_count = 0 if source.window is None else source.window.size
            source.pulls.append(self._pull(source, count + prefetch_count, count, 0))
            return count
        return 0

    def _poll(self, source: SourceState[M], count: int) -> None:
        source.skipped_count = 0
        if count > 0:
            source.polls.append(self._pull(source, count, count, source.wait_s))

    def _pull(
        self, source: SourceState[M], count: int, reserved_count: int, wait_s: float
    ) -> Pull[M]:
        acks, source.acks = source.acks[: bounds.ACK_IDS_MAX], source.acks[bounds.ACK_IDS_MAX :]
        count = min(count, bounds.PAGE_MESSAGES_MAX)
        pull = Pull(source, count, wait_s, acks, min(reserved_count, count), self._now_s)
        self._actions.append(pull)
        self._pulls_count += 1
        source.last_pull_number, source.linger_until_s = self._pulls_count, -math.inf
        return pull

    def _may_overlap(self, source: SourceState[M], count: int) -> bool:
        has_backlog = source.full_polls_count >= _FULL_POLLS_MAX and not source.is_empty
        return count >= source.overlap_count and has_backlog and self._is_awaited(source)

    def _is_contended(self, source: SourceState[M]) -> bool:
        """Return whether another source could take capacity that a backlog of this one should get."""
        return len(self._sources) > 1 and any(
            other is not source
            and other.rank >= source.rank
            and (other.buffer or not (other.polls or other.is_empty or other.is_paused))
            for other in self._sources
        )

    def _is_delayed(self, source: SourceState[M]) -> bool:
        """Return whether a source's next pull waits for more capacity, or for a release."""
        if self._free_count < source.linger_count and self._is_before(source.linger_until_s):
            return True
        return source.rank < self._sources[-1].rank and self._is_before(source.release_until_s)

    def _is_awaited(self, source: SourceState[M]) -> bool:
        """Return whether a source is about to use the capacity."""
        if not source.pulls:
            return not source.is_paused and self._is_delayed(source)
        return not self._is_strict or self._is_before(source.pulls[0].began_s + _SLOW_PULL_S)

    def _is_before(self, deadline_s: float) -> bool:
        """Return whether a deadline is ahead, and if so wake up at it."""
        if deadline_s <= self._now_s:
            return False
        self.wake_s = min(self.wake_s, deadline_s)
        return True

    def _maintain(self, source: SourceState[M]) -> None:
        """Release or refill a source's buffer, and handle the acks and polls that are left."""
        if source.buffer and not self._is_before(source.buffer[0][0]):
            self.release_buffer(source, self._now_s)
        if source.can_refill and not source.pulls and not source.polls:
            self._refill(source)
        if source.acks and not self._expects_pull(source):
            self._flush_acks(source)
        if self._free_count and not source.is_paused:
            return
        if source.polls:
            source.unusable_since_s = min(source.unusable_since_s, self._now_s)
            if not self._is_before(source.unusable_since_s + _POLL_GRACE_S):
                self._stop_polls(source)
        else:
            source.is_empty = False  # Messages can arrive unnoticed from now on.

    def _refill(self, source: SourceState[M]) -> None:
        """Prefetch once a third of the window is unused."""
        assert source.window is not None
        size = source.window.size
        count = size + int(self._free_count * source.window.share) - len(source.buffer)
        if size and count >= size / 3:
            source.pulls.append(self._pull(source, count, 0, 0))

    def _expects_pull(self, source: SourceState[M]) -> bool:
        """Return whether a pull is likely to send the pending acks soon."""
        if source.pulls:
            return self._is_before(source.pulls[0].began_s + _SLOW_PULL_S)
        is_prefetching = not source.polls and self._is_before(source.prefetched_until_s)
        return is_prefetching or self._is_before(source.linger_until_s)

    def _flush_acks(self, source: SourceState[M]) -> None:
        if source.acks:
            self._actions.append(Ack(source, source.acks))
            source.acks = []

    def _stop_polls(self, source: SourceState[M]) -> None:
        for poll in source.polls:
            if not poll.is_stopping:
                poll.is_stopping = True
                self._actions.append(StopPoll(poll))
