"""One run of a task that uses steps: the entries that are stored, and the requests that add more."""

import asyncio
import json
import math
import secrets
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NoReturn

from msgspec import Raw
from msgspec.structs import replace

from sprawl.client._logging import get_logger
from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.lease import LeasedMessage
from sprawl.client.outputs import find_output_problem
from sprawl.client.stopping import JobStopped
from sprawl.errors import SprawlError, TooLarge
from sprawl.limits import JOB_STEPS_BYTES_MAX, MIB, STEP_NAME_LENGTH_MAX, STEP_REQUESTS_MAX
from sprawl.tasks.exceptions import JobSuspended, StepError
from sprawl.tasks.signature import encode_losslessly
from sprawl.tasks.steps.protocol import StepBroker, StepRequest, StepResult, Wait, Write

_log: Final = get_logger("sprawl.tasks")
# Leaves room for the suffixes that start with "#".
_NAME_LENGTH_MAX: Final = STEP_NAME_LENGTH_MAX - 56
_REQUEST_BYTES: Final = MIB
# An estimate of the JSON around the value of a write, with its name.
_WRITE_BYTES: Final = 512
_RETRY_S: Final = 1.0


class StepRun:
    """Sends a job's requests one at a time. Only ``number``, ``encode`` and ``write`` are thread-safe.

    Attributes:
        progress_attempt: The last attempt that has stored a step, or 0.
        has_cursor: Whether the task has a cursor, after which a replay skips some of its code.
    """

    def __init__(self, broker: StepBroker, message: LeasedMessage) -> None:
        self.broker: Final = broker
        self.message: Final = message
        self.progress_attempt = 0
        self.is_suspended = self.has_cursor = False
        self._attempt_id: Final = secrets.token_hex(8)
        self._entries: Final[dict[tuple[str, str], TimelineEntry]] = {}
        self._signals: Final[dict[str, dict[str, TimelineEntry]]] = {}
        self._uses_counts: Final = Counter[str]()
        self._lock: Final = asyncio.Lock()
        self._requests_count = 0
        # All entries up to this one are known. None until the first response.
        self._sequence: int | None = None
        # The kind and the name of the newest entry, until the replay has reached it.
        self._replay_end: tuple[str, str] | None = None
        self._has_begun = self._has_earlier_run = False
        self._queued: Final = deque[Write]()
        # The output before the first step, which an earlier run may have stored.
        self._first_outputs: Final = deque[Write]()
        # A request whose caller was cancelled has the writes of other callers too.
        self._unanswered: StepRequest | None = None
        self._output_bytes = 0
        self._is_flush_due = False
        self._rejection: str | None = None
        self._running_count = 0
        self._is_idle: Final = asyncio.Event()

    @property
    def attempt(self) -> int:
        """The number of this attempt that ``max_attempts`` limits."""
        return counted_attempt(self.message.attempt, self.progress_attempt)

    def number(self, name: str) -> str:
        """Return the stored name for the next use of a step's or a wait's name."""
        check_name(name)
        self._uses_counts[name] = count = self._uses_counts[name] + 1
        if count > 1 and self.has_cursor:
            raise StepError(
                f"the name {name!r} is repeated after a cursor, so a retry would confuse its uses; "
                "include the cursor's position in the name"
            )
        return name if count == 1 else f"{name}#{count}"

    def encode(self, value: object, what: str) -> Raw:
        """Encode a value for the broker. Raises StepError, because a retry would fail too."""
        try:
            encoded = self.broker.replies.encode_result(encode_losslessly(value), "value")
            if (problem := find_output_problem(encoded)) is not None:
                raise ValueError(problem)
        except (TypeError, ValueError, RecursionError, TooLarge) as error:
            raise StepError(f"cannot store {what}: {error}") from error
        return Raw(encoded)

    def value_of(self, entry: TimelineEntry) -> Any:
        """Return the JSON value of an entry."""
        return self.broker.replies.decode(entry.value)

    def signals(self, name: str) -> dict[str, TimelineEntry]:
        """Return the known signals with a name, by id."""
        return self._signals.get(name, {})

    async def find(self, kind: str, name: str) -> TimelineEntry | None:
        """Return a stored entry. The replay ends at the newest one, or when the run adds another."""
        # A wait that holds the lock may suspend the job.
        async with self._lock:
            self._raise_if_ended()
            if self._sequence is None:
                await self._send_queued()
        self._has_begun = True
        # A missing entry proves nothing: it can be an unsaved cursor, or a step that has failed.
        if (kind, name) == self._replay_end:
            self._replay_end = None
        return self._entries.get((kind, name))

    def peek(self, kind: str, name: str) -> TimelineEntry | None:
        """Like a second ``find``, without an effect on the replay."""
        return self._entries.get((kind, name))

    async def refresh(self) -> None:
        """Read the entries that were stored since the last read."""
        async with self._lock:
            is_loaded = self._sequence is not None
            await self._send_queued()
            if is_loaded:
                await self._request(refreshes=True)

    async def store(self, write: Write) -> TimelineEntry | None:
        """Durably store a step or a cursor. Return the step if it was stored before."""
        self._queued.append(write)
        async with self._lock:
            await self._send_queued()
        # A replay can save a cursor again.
        if (write.kind, name := write.name or "") not in self._entries:
            self._replay_end = None
        if write.kind == "step":
            return self._entries.get(("step", name))
        # The task can open a cursor again.
        saved = TimelineEntry(0, "cursor", name, "", value=json.loads(bytes(write.value)))
        self._entries["cursor", name] = saved
        return None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keep the job from being suspended while a step runs."""
        self._running_count += 1
        try:
            yield
        finally:
            self._running_count -= 1
            if not self._running_count:
                self._is_idle.set()

    async def wait(self, wait: Wait) -> TimelineEntry:
        """Return the entry that has ended a wait, or suspend the job and raise JobSuspended."""
        await self.find("wait", wait.name)
        while (ended := self._end_of(wait.name)) is None:
            while self._running_count:
                self._is_idle.clear()
                await self._is_idle.wait()
            async with self._lock:
                if not self._running_count:
                    await self._send_queued(wait)
                    self._replay_end = None
        return ended

    def write(self, value: object, step: str | None) -> None:
        """Queue some output, unless an earlier run has written it."""
        self._raise_if_ended()
        if step is None and self._replay_end is not None:
            return
        encoded = self.encode(value, "the output")
        self._output_bytes += len(encoded)
        if self._output_bytes > JOB_STEPS_BYTES_MAX:
            raise StepError(f"the job's output exceeds the limit of {JOB_STEPS_BYTES_MAX} bytes")
        queue = self._queued if self._has_begun else self._first_outputs
        queue.append(Write("output", encoded, step=step))
        if not self._is_flush_due:
            self._is_flush_due = True
            self.broker.start_soon(self._flush_in_background)

    async def flush(self) -> None:
        """Store the queued output."""
        async with self._lock:
            self._is_flush_due = False
            if self._queued or self._first_outputs or self._unanswered or self._rejection:
                await self._send_queued()

    async def _flush_in_background(self) -> None:
        # The task's next request, or the last flush, fails in the same way.
        with suppress(JobStopped, SprawlError, StepError):
            await self.flush()

    def _end_of(self, name: str) -> TimelineEntry | None:
        return self._entries.get(("received", name)) or self._entries.get(("elapsed", name))

    async def _send_queued(self, wait: Wait | None = None) -> None:
        """Send the queued writes and then a wait, in as few requests as possible."""
        self._raise_if_ended()
        if self._unanswered is not None:
            await self._complete(self._unanswered)
        if self._sequence is None:
            await self._request(refreshes=True)
        first = [self._first_outputs.popleft() for _ in range(len(self._first_outputs))]
        self._queued.extendleft(() if self._has_earlier_run else reversed(first))
        left_count = len(self._queued)
        while left_count or wait:
            part, size = list[Write](), 0
            while left_count and len(part) < STEP_REQUESTS_MAX:
                size += len(self._queued[0].value) + _WRITE_BYTES
                if part and size > _REQUEST_BYTES:
                    break
                part.append(self._queued.popleft())
                left_count -= 1
            last, wait = (None, wait) if left_count else (wait, None)
            await self._request(part, last, refreshes=last is not None)

    async def _request(
        self, writes: Sequence[Write] = (), wait: Wait | None = None, *, refreshes: bool = False
    ) -> None:
        self._requests_count += 1
        after = (self._sequence or 0) if refreshes else None
        numbers = self.message.attempt, self._attempt_id, self._requests_count
        await self._complete(StepRequest("", *numbers, writes, wait, after))

    async def _complete(self, request: StepRequest) -> None:
        self._unanswered = request
        result = await self._send(request)
        while result.has_more and result.result == "ok":
            page = await self._send(replace(request, write=(), wait=None, after=result.sequence))
            result = replace(page, entries=result.entries + page.entries)
        self._unanswered, known = None, self._sequence
        if result.result == "rejected":
            self._rejection = str((result.error or {}).get("detail"))
            raise StepError(self._rejection)
        self.progress_attempt = result.progress_attempt
        for entry in result.entries:
            if entry.kind == "signal":
                self._signals.setdefault(entry.name, {})[entry.id or ""] = entry
                continue
            self._entries[entry.kind, entry.name] = entry
            if known is None:
                kind = entry.kind if entry.kind in {"step", "cursor"} else "wait"
                self._replay_end, self._has_earlier_run = (kind, entry.name), True
        has_only_own = not result.entries and result.sequence == (known or 0) + len(request.write)
        if request.after is not None or has_only_own:
            self._sequence = result.sequence
        if result.result == "suspended":
            self._suspend(request.ack_id)

    async def _send(self, request: StepRequest) -> StepResult:
        """Repeat a request until the broker responds to the current ack id, or the lease ends."""
        lease = self.message.lease
        while True:
            self._raise_if_ended()
            request.ack_id = lease.ack_id
            try:
                result = await self.broker.send(self.message.topic, request)
            except SprawlError as error:
                if not (error.retryable or error.code == "storage_full"):
                    raise
                _log.warning("Cannot store the steps of job %s yet: %s", self.message.job_id, error)
                await asyncio.sleep(_RETRY_S)
                continue
            if result.result in {"ok", "suspended", "rejected"}:
                return result
            if result.result == "cancelled":
                lease.cancel()
            elif lease.ack_id == request.ack_id:
                lease.mark_lost()
            else:
                continue  # The worker has received the job again.
            raise JobStopped(f"job {self.message.job_id} is stopping: {lease.stop_reason}")

    def _suspend(self, ack_id: str) -> NoReturn:
        lease, self.is_suspended = self.message.lease, True
        if lease.ack_id != ack_id:
            # A signal has woken the job, and the worker has taken that delivery for this run's.
            lease.release(0).add_done_callback(asyncio.Future.exception)
        lease.is_settled = True
        raise JobSuspended(self.message.job_id)

    def _raise_if_ended(self) -> None:
        lease = self.message.lease
        if self.is_suspended:
            raise JobSuspended(self.message.job_id)
        if lease.is_settled or lease.stop_reason not in {None, "shutdown"}:
            raise JobStopped(f"job {self.message.job_id} is stopping: {lease.stop_reason}")
        if self._rejection is not None:
            raise StepError(self._rejection)


async def discard_earlier_output(
    broker: StepBroker, message: LeasedMessage, timeout_s: float
) -> None:
    """Tell the broker of a run without steps or output, which replaces any unfinished one."""
    request = StepRequest(message.lease.ack_id, message.attempt, secrets.token_hex(8), 0)
    # A cluster has no steps until its upgrade is finalized.
    with suppress(SprawlError, TimeoutError):
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
            await broker.send(message.topic, request)


def counted_attempt(attempt: int, progress_attempt: int) -> int:
    """Return an attempt's number, counted from the last one that has stored a step."""
    return max(1, attempt - max(0, progress_attempt - 1))


def check_name(name: object) -> None:
    """Raise StepError unless a task may give this name to a step, a wait or a cursor."""
    if not isinstance(name, str) or not 0 < len(name) <= _NAME_LENGTH_MAX or "#" in name:
        limit = _NAME_LENGTH_MAX
        raise StepError(f'the name {name!r} must be text of 1 to {limit} characters, without "#"')
    if not name.isprintable():
        raise StepError(f"the name {name!r} must have only printable characters")
