"""Share a few ``POST /v1/messages:wait`` requests among all waits of one event loop.

The waits that begin in one loop iteration share a request. A job cannot be added to an open request, so
while all connections are busy, new waits are held briefly and then merged with open requests.
``clients/js/src/job-waiter.ts`` has the same rules.

- A request often ends during the hold, and larger groups need fewer merges.
- A merge closes two requests of similar size and sends their unfinished jobs in one, so a few new
  waits do not cause hundreds of old ones to be resent.
- A job with a retryable error is sent again within a second, while the others keep waiting.
- A request is closed once only withdrawn waits are left, which frees the node's waiters.
- After 404 ``not_found``, each wait polls ``:status`` instead. A node of 0.7.0 has no shared waits,
  and the client must survive a rollback.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any, Final

import msgspec

from sprawl.client import bounds
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.problem import error_of_members
from sprawl.errors import BadAnswer, Closed, SprawlError

_HEADERS: Final = (("Content-Type", "application/json"),)
# The limits of one request on a node, less the space for `waited_s`.
_JOBS_MAX: Final = 2_000
_JOBS_BYTES_MAX: Final = 1_000_000
# A node may find out only at the start of a request that a job was skipped or has expired.
_WAIT_S: Final = 10
# The hold before a merge grows with the number of waits, and thus with the cost of resending them.
_HOLD_S_PER_WAIT: Final = 20e-6
_HOLD_S_MIN: Final = 0.005
_HOLD_S_MAX: Final = 0.25
_BACKOFF_MS_MAX: Final = 1_000

UNPUBLISHED_CODES: Final = frozenset({"message_not_found", "topic_not_found"})
"""The errors for a job that may still be published."""


class _Line(msgspec.Struct, frozen=True):
    index: int
    status: msgspec.Raw = msgspec.Raw()
    error: dict[str, Any] | None = None


_LINE_DECODER: Final = msgspec.json.Decoder(_Line)


@dataclass(eq=False, slots=True)
class _Wait:
    """One caller's wait. ``job`` is its item of a request, and the result is its status as JSON."""

    job: bytes
    future: asyncio.Future[msgspec.Raw]
    on_error: Callable[[SprawlError], None]
    awaits_publish: bool
    first_sent_s: float | None = None
    failures_count: int = 0
    group: _Group | None = None

    def next_item(self, now_s: float) -> bytes:
        """Return its item of the next request. With ``waited_s``, the node finds the same job again."""
        if self.first_sent_s is None:
            self.first_sent_s = now_s
            return self.job
        return b'%b,"waited_s":%.3f}' % (self.job[:-1], now_s - self.first_sent_s)


@dataclass(eq=False, slots=True)
class _Group:
    """The waits that share a request, or that are queued for one."""

    waits: dict[_Wait, None] = field(default_factory=dict)
    task: asyncio.Task[None] | None = None
    # Whether the node still holds the request for a caller that has left.
    has_withdrawn: bool = False

    def add(self, wait: _Wait) -> None:
        self.waits[wait] = None
        wait.group = self

    def report_error(self, error: SprawlError) -> None:
        for wait in self.waits:
            wait.on_error(error)

    def take_all(self) -> list[_Wait]:
        waits, self.waits = self.waits, {}
        return [wait for wait in waits if not wait.future.done()]


class JobWaiter:
    """Waits for jobs to become final. Get the one of the running loop with ``waiter_of``."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._loop = asyncio.get_running_loop()
        self.retry = replace(caller.retry, tries_max=1_000_000, timeout_s=bounds.RECONNECT_S_MAX)
        self._backoff = replace(caller.retry, backoff_ms_max=_BACKOFF_MS_MAX)
        self._requests: dict[_Group, None] = {}
        self._queued = _Group()
        # The waits that have had a retryable error.
        self._delayed = _Group()
        self._flush_call: asyncio.Handle | None = None
        self._hold_timer: asyncio.Handle | None = None
        self._delay_timer: asyncio.Handle | None = None
        self.lookups_count = 0
        """The number of status requests in progress that explain a timeout."""

    async def wait(
        self,
        job: Mapping[str, str],
        on_error: Callable[[SprawlError], None],
        awaits_publish: bool = False,
    ) -> msgspec.Raw:
        """Return a job's status as JSON, once the job is final or cannot be waited for.

        ``on_error`` gets the errors that are retried. With ``awaits_publish``, those include the
        ``UNPUBLISHED_CODES``.
        """
        wait = _Wait(msgspec.json.encode(job), self._loop.create_future(), on_error, awaits_publish)
        self._queued.add(wait)
        self._flush_soon()
        try:
            return await wait.future
        finally:
            if (group := wait.group) is not None and wait in group.waits:
                group.has_withdrawn = True
                self._remove(wait)

    async def release_loop(self) -> None:
        """Fail all waits with ``Closed``, and close their connections."""
        for call in (self._flush_call, self._hold_timer, self._delay_timer):
            if call is not None:
                call.cancel()
        self._flush_call = self._hold_timer = self._delay_timer = None
        for group in (self._queued, self._delayed, *self._requests):
            for wait in self._abort(group):
                wait.future.set_exception(Closed("the client was closed during the wait for a job"))

    # Choosing requests.

    def _flush_soon(self) -> None:
        if self._flush_call is None and self._queued.waits:
            self._flush_call = self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_call = None
        if len(self._requests) < bounds.WAIT_CONNECTIONS_MAX:
            self._send(self._queued.take_all())
            if self._hold_timer is not None:
                self._hold_timer.cancel()
                self._hold_timer = None
        elif self._hold_timer is None:
            hold_s = sum(len(one.waits) for one in self._requests) * _HOLD_S_PER_WAIT
            hold_s = min(max(hold_s, _HOLD_S_MIN), _HOLD_S_MAX)
            self._hold_timer = self._loop.call_later(hold_s, self._merge_and_flush)

    def _merge_and_flush(self) -> None:
        """Make room for the queued waits, or exceed the limit if all requests are too full for that."""
        self._hold_timer = None
        if not self._queued.waits:
            return
        needed_count = -(-len(self._queued.waits) // _JOBS_MAX)
        groups = [self._queued, *self._requests]
        merged: dict[_Group, None] = {}
        while len(groups) - 1 + needed_count > bounds.WAIT_CONNECTIONS_MAX and (
            pair := _choose_pair(groups)
        ):
            kept, other = sorted(pair, key=lambda one: one is not self._queued)
            for wait in [*self._abort(kept), *self._abort(other)]:
                kept.add(wait)
            groups.remove(other)
            merged[kept] = None
        for group in merged | {self._queued: None}:
            self._send(group.take_all())

    def _send(self, waits: list[_Wait]) -> None:
        for part in _split_into_requests(waits):
            group = _Group()
            for wait in part:
                group.add(wait)
            self._requests[group] = None
            group.task = self._loop.create_task(self._run(group), name="wait for jobs")

    def _abort(self, group: _Group) -> list[_Wait]:
        """Close a group's connection, which withdraws its waits from the node, and return them."""
        self._requests.pop(group, None)
        if group.task is not None:
            group.task.cancel()
        return group.take_all()

    def _remove(self, wait: _Wait) -> None:
        group = wait.group
        assert group is not None
        del group.waits[wait]
        if not group.waits and group.has_withdrawn and group in self._requests:
            self._abort(group)
            self._flush_soon()

    def _delay(self, wait: _Wait, error: SprawlError) -> None:
        wait.failures_count += 1
        self._delayed.add(wait)
        if self._delay_timer is None:
            delay_s = self._backoff.wait_s(wait.failures_count, error, self._caller.rng)
            self._delay_timer = self._loop.call_later(delay_s, self._queue_delayed)

    def _queue_delayed(self) -> None:
        self._delay_timer = None
        for wait in self._delayed.take_all():
            self._queued.add(wait)
        self._flush_soon()

    # Running one request.

    async def _run(self, group: _Group) -> None:
        began_s, failure = self._loop.time(), None
        try:
            build = partial(self._build_request, group)
            await self._caller.stream(build, _WAIT_S, self.retry, group.report_error)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            failure = error
        finally:
            self._requests.pop(group, None)
        left = group.take_all()
        if isinstance(failure, SprawlError) and failure.status in {400, 413} and len(left) > 1:
            # One invalid job must not fail the others.
            self._send(left[: len(left) // 2])
            self._send(left[len(left) // 2 :])
        elif failure is not None:
            for wait in left:
                wait.future.set_exception(failure)
        elif self._loop.time() - began_s < _WAIT_S / 2:
            ended_early = BadAnswer("the response ended early, as at the shutdown of a node")
            for wait in left:
                self._delay(wait, ended_early)
        else:
            for wait in left:
                self._queued.add(wait)
        self._flush_soon()

    def _build_request(self, group: _Group) -> Request:
        """Build one attempt, for the waits that have no line yet."""
        if not group.waits:  # The last attempt failed after its last line.
            self._abort(group)
            self._flush_soon()
            raise asyncio.CancelledError
        sent, pending = list(group.waits), bytearray()
        group.has_withdrawn = False

        def on_chunk(chunk: bytes) -> None:
            pending.extend(chunk)
            if b"\n" in chunk:
                *lines, pending[:] = bytes(pending).split(b"\n")
                for line in filter(bytes.strip, lines):
                    self._on_line(group, sent, line)

        now_s = self._loop.time()
        jobs = b",".join([wait.next_item(now_s) for wait in sent])
        body = b'{"jobs":[%b],"wait_s":%d}' % (jobs, _WAIT_S)
        path = "/v1/messages:wait"
        return Request("POST", path, _HEADERS, body, is_idempotent=True, on_chunk=on_chunk)

    def _on_line(self, group: _Group, sent: list[_Wait], text: bytes) -> None:
        try:
            line = _LINE_DECODER.decode(text)
            wait = sent[line.index]
        except (msgspec.DecodeError, IndexError) as error:
            raise BadAnswer(f"invalid line in the response to a wait: {error}") from error
        if wait not in group.waits or wait.future.done():
            return
        self._remove(wait)
        if line.error is None:
            wait.future.set_result(line.status)
            return
        status = line.error.get("status")
        failure = error_of_members(line.error, status if isinstance(status, int) else 500)
        if is_unpublished := wait.awaits_publish and failure.code in UNPUBLISHED_CODES:
            wait.first_sent_s = None  # The node has no job yet that it must find again.
        if is_unpublished or failure.retryable or failure.code == "search_limit_exceeded":
            wait.on_error(failure)
            self._delay(wait, failure)
        else:
            wait.future.set_exception(failure)


def waiter_of(caller: Caller) -> JobWaiter:
    """Return the caller's waiter for the running loop."""
    state = caller.state
    if not isinstance(state.job_waiter, JobWaiter):
        state.job_waiter = JobWaiter(caller)
        state.resources.add(state.job_waiter)
    return state.job_waiter


def _choose_pair(groups: list[_Group]) -> tuple[_Group, _Group] | None:
    """Return the two smallest groups of similar size that fit in one request, or else the two smallest.

    Each merge then grows a wait's group by half, so a wait is resent only a few times.
    """
    pairs = [
        (one, other)
        for one, other in pairwise(sorted(groups, key=lambda group: len(group.waits)))
        if len(one.waits) + len(other.waits) <= _JOBS_MAX
    ]
    similar = (pair for pair in pairs if len(pair[1].waits) <= 2 * len(pair[0].waits))
    return next(similar, pairs[0] if pairs else None)


def _split_into_requests(waits: list[_Wait]) -> Iterator[list[_Wait]]:
    start = size = 0
    for index, wait in enumerate(waits):
        size += len(wait.job) + 1
        if index - start == _JOBS_MAX or (size > _JOBS_BYTES_MAX and index > start):
            yield waits[start:index]
            start, size = index, len(wait.job) + 1
    if waits:
        yield waits[start:]
