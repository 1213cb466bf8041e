"""Run an application's tasks in a test, without a broker and with a clock that the test advances."""

import asyncio
import inspect
import math
import threading
import time
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, Final, Self, cast

import msgspec

from sprawl.client._logging import get_logger
from sprawl.client._threads import running_loop
from sprawl.client.caller import Caller
from sprawl.client.cancellation import Cancellation, SubscriptionCancellation
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_runner import JobRunner, timeout_error
from sprawl.client.job_status import JobStatus, result_of
from sprawl.client.job_steps import OutputEvent
from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.message import Outgoing
from sprawl.client.replies import Replies
from sprawl.client.stopping import is_stop
from sprawl.client.tracing import Tracing
from sprawl.client.validation import to_bytes
from sprawl.errors import HandlerFailed, Timeout
from sprawl.tasks import App
from sprawl.tasks.broker import JobRef, Signal, StoredCall
from sprawl.tasks.execution import SUSPENDED, Attempt, Postponed, Rejected, prepare_attempt
from sprawl.tasks.submission import Submission
from sprawl.testing.jobs import AsyncFakeJob, make_async_job
from sprawl.testing.task_steps import MemorySteps
from sprawl.testing.task_store import JobStore, StoredJob

_log: Final = get_logger("sprawl.tasks")

_RUNS_PER_INSTANT_MAX: Final = 1_000
# Results are only encoded and decoded, which sends no request.
_REPLIES: Final = Replies(cast("Caller", None), None)
_RUNNER: Final = JobRunner(_REPLIES, Tracing(None, None), None)
# Set while a blocking call drives the harness's coroutines, which then must not suspend.
_IS_BLOCKING: Final = ContextVar("sprawl.testing.is_blocking", default=False)


class TaskHarness:
    """Takes the place of the broker and the workers of an application, inside a ``with`` block.

    Jobs run one at a time, and only during ``run``, ``advance`` and a wait for a result. Such a wait
    advances the clock until the job finishes or its timeout has passed. Retries have no jitter.

    They run with the worker's code for arguments, attempts and results. A result's
    ``HandlerFailed`` has the task's exception as its cause, while ``run`` and ``advance`` only log
    it. ``output`` stops at the present time. The harness also differs from a cluster in these ways:

    - ``timeout_s`` counts real time, and a plain task is not killed at it.
    - A job with ``using`` is stored at once, even if its transaction is rolled back.
    - A queue's limits, access rights and encryption do not apply.

    To test those, use a real node and ``run_until_empty(app.worker())``.

    Args:
        app: The application.
        now: The clock's first time, with a time zone. The default is the real time.
    """

    def __init__(self, app: App, *, now: datetime | None = None) -> None:
        if now is not None and now.utcoffset() is None:
            raise ValueError(f"now has no time zone: {now}")
        self._app = app
        self._broker = _MemoryBroker(
            app, math.floor(time.time()) if now is None else now.timestamp()
        )

    def __enter__(self) -> Self:
        if self._app.test_broker is not None:
            raise RuntimeError(f"application {self._app.name} already has a harness")
        for task in self._app.tasks.values():
            task.signature.check()
        self._app.test_broker = self._broker
        return self

    def __exit__(self, *_: object) -> None:
        self._app.test_broker = None
        self._broker.close()

    @property
    def now(self) -> datetime:
        """The clock's time, in UTC. It does not affect ``time`` or ``datetime``."""
        return datetime.fromtimestamp(self._broker.now_s, UTC)

    @property
    def jobs(self) -> list[StoredJob]:
        """Every job so far, in the order in which they were enqueued."""
        return list(self._broker.store.jobs)

    def run(self) -> None:
        """Run the jobs that are due, including those that they enqueue."""
        self.advance(0)

    async def run_async(self) -> None:
        """Run the jobs that are due. See ``advance_async``."""
        await self.advance_async(0)

    def advance(self, duration_s: Seconds) -> None:
        """Move the clock forward, and run each job at the time at which it is due.

        Plain tasks run in the calling thread, so they share its database connections.
        """
        self._broker.call(self.advance_async(duration_s))

    async def advance_async(self, duration_s: Seconds) -> None:
        """Move the clock like ``advance``. ``async`` tasks run on this loop, and others in a thread."""
        if not 0 <= (seconds := to_seconds(duration_s)) < math.inf:
            raise ValueError(f"the clock can only advance by 0 or more seconds, not {seconds}")
        await self._broker.run_until(self._broker.now_s + seconds, lambda: False)


class _MemoryBroker:
    """Implements ``Broker`` in memory, and runs the jobs."""

    def __init__(self, app: App, now_s: float) -> None:
        self.store: Final = JobStore()
        self.now_s = now_s
        self._steps: Final = MemorySteps(self, _REPLIES)
        self._tasks = app.tasks
        self._started_s = int(now_s)
        self._occurrences: dict[str, int | None] = {}
        self._runs_counts: dict[StoredJob, int] = {}
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._is_runner_busy = False

    def close(self) -> None:
        _without_running_loop(self._runner.close)

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        token = _IS_BLOCKING.set(True)
        try:
            work.send(None)
        except StopIteration as done:
            return cast("T", done.value)
        finally:
            _IS_BLOCKING.reset(token)
        raise AssertionError("a blocking call has suspended")

    def enqueue(self, submission: Submission) -> JobRef:
        job_id = submission.message.idempotency_key or OUTBOX_ID_PREFIX + uuid.uuid4().hex
        job = self.store.add(submission, str(job_id), self.now_s)
        return job.receipt if submission.using is None else job.id

    async def enqueue_async(self, submission: Submission) -> JobRef:
        return self.enqueue(submission)

    async def enqueue_many(self, queue: str, messages: Sequence[Outgoing]) -> Sequence[JobRef]:
        return [self.enqueue(Submission(queue, one, False, None, None)) for one in messages]

    async def status(self, queue: str, job: JobRef) -> JobStatus:
        return self.store.find(queue, job).to_status()

    async def stored_call(self, status: JobStatus) -> StoredCall | None:
        job = self.store.find(status.topic, status.publisher_id or status.id)
        return StoredCall(job.task, to_bytes(job.submission.message.data or b""))

    async def result(
        self, queue: str | None, job: JobRef, timeout_s: float, *, in_outbox: bool
    ) -> Any:
        del in_outbox  # The harness stores such a job at once.
        await self.run_until(self.now_s + timeout_s, lambda: self.store.find(queue, job).is_final)
        status = (found := self.store.find(queue, job)).to_status()
        if not status.final:
            detail = f"job {found.id} has no result after {timeout_s:g} s: {status.reason}"
            raise Timeout(detail, members={"id": status.id, "state": status.state})
        try:
            return result_of(status, _REPLIES.decode)
        except HandlerFailed as error:
            raise error from found.exception

    async def cancel(self, queue: str, job: JobRef) -> Cancellation:
        found = self.store.find(queue, job)
        self._steps.cancel(found)
        is_running, is_cancelled = found.state == "leased", found.state == "cancelled"
        result = found.state if is_running or is_cancelled else "settled"
        return Cancellation(
            id=found.receipt.id,
            cancelled=is_cancelled,
            subscriptions=[SubscriptionCancellation(queue, result, is_running)],
            stopping=is_running,
        )

    async def signal(self, signal: Signal) -> None:
        self.add_signal(signal)

    def add_signal(self, signal: Signal) -> None:
        job = self.store.find(signal.queue, signal.job)
        self._steps.signal(job, signal.name, signal.value, signal.id)

    async def output_url(
        self, queue: str, job: JobRef, ttl_s: WholeSeconds, *, in_outbox: bool
    ) -> str:
        """Return a URL that no node serves, so that a test can run the code that asks for one."""
        del ttl_s, in_outbox
        return f"http://harness.invalid/v1/messages/{self.store.find(queue, job).receipt.id}:output"

    async def timeline(self, queue: str, job: JobRef) -> list[TimelineEntry]:
        return self._steps.timeline(self.store.find(queue, job))

    async def output(
        self, queue: str, job: JobRef, *, in_outbox: bool
    ) -> AsyncGenerator[OutputEvent]:
        """Yield the output so far, after running the jobs that are due. The clock does not move."""
        del in_outbox
        await self.run_until(self.now_s, lambda: False)
        for event in self._steps.output(self.store.find(queue, job)):
            yield event

    async def run_until(self, end_s: float, is_done: Callable[[], bool]) -> None:
        """Run jobs and advance the clock, until ``is_done`` or until nothing is due by ``end_s``."""
        while not is_done():
            self._steps.complete_job_batches()
            self.store.release_due(self.now_s)
            next_times = [self._publish_occurrences(), self.store.next_due_s(), end_s]
            if (job := self.store.take()) is not None:
                await self._deliver(job)
            elif self.now_s >= end_s:
                return
            else:
                self.now_s = min(one for one in next_times if one is not None)
                self._runs_counts.clear()

    def _publish_occurrences(self) -> int | None:
        """Enqueue the scheduled tasks that are due, and return the time of the next one."""
        for name, task in self._tasks.items():
            if (recurrence := task.recurrence) is None:
                continue
            if name not in self._occurrences:
                self._occurrences[name] = recurrence.next_after(self._started_s)
            while (due_s := self._occurrences[name]) is not None and due_s <= self.now_s:
                self.enqueue(task.call().submission)
                self._occurrences[name] = recurrence.next_after(due_s)
        return min((one for one in self._occurrences.values() if one is not None), default=None)

    async def _deliver(self, job: StoredJob) -> None:
        runs_count = self._runs_counts[job] = self._runs_counts.get(job, 0) + 1
        if runs_count > _RUNS_PER_INSTANT_MAX:
            raise RuntimeError(f"task {job.task} is retried forever without a delay: {job.error}")
        job.state, job.attempts = "leased", job.attempts + 1
        message = job.delivery = _to_message(job)
        attempt = None
        try:
            outcome: object = await prepare_attempt(self._tasks, message, self._steps)
            if isinstance(outcome, Attempt):
                outcome = await (attempt := outcome).conclude(self._run(outcome))
        except BaseException as error:
            if _interrupts_test(error):
                self._settle(job, message, Postponed(0, "the test was interrupted"))
                raise
            self._fail(
                job, message, error, attempt.job.counted_attempt if attempt else job.attempts
            )
        else:
            self._settle(job, message, outcome)
        finally:
            job.delivery = None
            job.progress += message.calls.progress

    def _settle(self, job: StoredJob, message: AsyncFakeJob, outcome: object) -> None:
        if outcome is SUSPENDED:
            job.attempts -= 1
            self._retry(job, message, self._steps.suspension_s(job))
        elif isinstance(outcome, Postponed):
            job.attempts -= 1
            self._retry(job, message, outcome.delay_s)
        elif isinstance(outcome, Rejected):
            job.state, job.error = "dead_lettered", outcome.reason
            job.record_attempt("failed", self.now_s)
            job.record_attempt("dead", self.now_s)
        else:
            job.state, job.output = "acknowledged", _RUNNER.encode_stored_result(message, outcome)
            job.record_attempt("acknowledged", self.now_s)

    def _fail(
        self, job: StoredJob, message: AsyncFakeJob, error: BaseException, number: int
    ) -> None:
        if message.stop_reason == "cancelled":
            job.state = "cancelled"
            return
        _log.error("Task %s failed on attempt %d", job.task, job.attempts, exc_info=error)
        task = self._tasks[job.task]
        job.exception, job.error = error, task.describe_failure(message, error)
        if task.is_final_failure(number, error):
            self._settle(job, message, Rejected(job.error))
        else:
            job.record_attempt("failed", self.now_s)
            self._retry(job, message, task.max_retry_delay_s(number))

    def _retry(self, job: StoredJob, message: AsyncFakeJob, delay_s: float) -> None:
        if message.stop_reason == "cancelled":
            job.state = "cancelled"
        elif job.is_replaced:
            job.state = "replaced"
        else:
            self.store.schedule(job, self.now_s + delay_s, self.now_s)

    async def _run(self, attempt: Attempt) -> object:
        """Run an attempt. Its timeout is in real time, because the clock stands still meanwhile."""
        is_blocking = _IS_BLOCKING.get()
        if attempt.task.is_async:
            outcome: object = attempt.run_async()
        elif is_blocking:
            outcome = _run_plain(attempt)
        else:
            outcome = await asyncio.to_thread(_run_plain, attempt)
        if not inspect.isawaitable(outcome):
            return outcome
        work = _await_attempt(attempt, outcome)
        return self._run_on_own_loop(work) if is_blocking else await asyncio.create_task(work)

    def _run_on_own_loop(self, work: Coroutine[Any, Any, object]) -> object:
        """Use one loop for all jobs, as a worker does, unless a job on it waits for this one."""
        if self._is_runner_busy:
            return _without_running_loop(lambda: asyncio.run(work))
        self._is_runner_busy = True
        try:
            return _without_running_loop(lambda: self._runner.run(work))
        finally:
            self._is_runner_busy = False


def _to_message(job: StoredJob) -> AsyncFakeJob:
    message = make_async_job(
        job.submission.message.data,
        topic=job.queue,
        headers=job.headers,
        idempotency_key=job.id,
        attempt=job.attempts,
    )
    message.lease.ack_id = message.lease.original_id = job.receipt.id
    message.lease.is_redelivered = job.steps.has_open_output
    return msgspec.structs.replace(
        message,
        key=None if job.key is None else job.key.encode(),
        offset=job.receipt.offset,
        timestamp_ms=job.receipt.timestamp_ms,
    )


def _run_plain(attempt: Attempt) -> object:
    if (timeout_s := attempt.task.timeout_s) is None:
        return attempt.run()
    lease = attempt.job.message.lease
    timer = threading.Timer(timeout_s, lease.mark_overdue)
    timer.start()
    try:
        return attempt.run()
    finally:
        timer.cancel()
        if lease.is_overdue:  # A worker has failed the attempt, whatever the thread does later.
            raise timeout_error(timeout_s)


async def _await_attempt(attempt: Attempt, work: Awaitable[object]) -> object:
    _IS_BLOCKING.set(False)
    lease, timeout_s = attempt.job.message.lease, attempt.task.timeout_s
    lease.handler_task = asyncio.current_task()
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            return await work
    except TimeoutError as error:
        if timeout_s is None or not deadline.expired():
            raise
        raise timeout_error(timeout_s) from error
    finally:
        lease.handler_task = None


def _interrupts_test(error: BaseException) -> bool:
    """Return whether an exception is for the test, such as Ctrl-C or one of ``pytest.fail``."""
    if isinstance(error, asyncio.CancelledError):
        task = None if _IS_BLOCKING.get() else asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return not isinstance(error, Exception | SystemExit) and not is_stop(error)


def _without_running_loop[T](function: Callable[[], T]) -> T:
    """Call a function that runs an event loop, in another thread if this one has a loop."""
    if running_loop() is None:
        return function()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()
