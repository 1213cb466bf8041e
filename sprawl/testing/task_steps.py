"""The steps, signals, children and output of a ``TaskHarness``, with a node's rules for them."""

import json
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, Protocol

from msgspec.structs import replace

from sprawl.client._threads import running_loop
from sprawl.client._values import TextLike, plain_text
from sprawl.client.job_steps import OutputEvent
from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.replies import Replies
from sprawl.errors import Conflict, SprawlError
from sprawl.limits import DELAY_S_MAX
from sprawl.tasks.steps.protocol import StepRequest, StepResult
from sprawl.tasks.submission import Submission
from sprawl.testing.task_store import JobStore, StoredJob, format_time
from sprawl.util.step_entries import OUTPUT_KINDS, Entry, Wait


class Harness(Protocol):
    """The jobs and the clock."""

    @property
    def store(self) -> JobStore: ...

    @property
    def now_s(self) -> float: ...

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that does not suspend."""


class MemorySteps:
    """Implements ``StepBroker`` in memory. A job's ack id is its broker id."""

    def __init__(self, harness: Harness, replies: Replies) -> None:
        self.replies: Final = replies
        self.call: Final = harness.call
        self._harness = harness
        self._children: dict[str, list[StoredJob]] = {}
        # The final job of each job batch that has not ended, and its members that may be pending.
        self._open: dict[str, tuple[Submission, list[StoredJob]]] = {}

    @property
    def is_on_loop(self) -> bool:
        return running_loop() is not None

    def start_soon(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Do nothing, because no reader runs before the job's next request."""

    async def send(self, queue: str, request: StepRequest) -> StepResult:
        """Apply a request to its job's step log."""
        del queue
        log, now_ms = self._job(request.ack_id).steps, self._now_ms
        if request.attempt_id != log.attempt_id:
            log.begin_attempt(request.attempt_id, now_ms)
        context = Entry("wait", "", now_ms, request.ack_id.encode(), attempt=request.attempt)
        written = [
            replace(
                context,
                kind=one.kind,
                name=one.name or one.step or "",
                value=bytes(one.value),
                reference=one.job_batch or (one.name and one.step) or "",
            )
            for one in request.write
        ]
        try:
            found, result = log.write(written, request.number), "ok"
            if (wait := request.wait) is not None:
                given = Wait(wait.name, wait.signal or "", wait.timeout_s, DELAY_S_MAX)
                result = "suspended" if log.wait(given, context).kind == "wait" else "ok"
        except SprawlError as error:
            return StepResult("rejected", [], 0, 0, {"detail": error.detail})
        found += [] if request.after is None else log.after(request.after)
        entries = [_describe(log.with_value(one)) for one in found if one.kind not in OUTPUT_KINDS]
        progress_attempt = log.last_progress.attempt if log.last_progress else 0
        return StepResult(result, entries, log.last_sequence, progress_attempt)

    async def signal_parent(
        self, queue: str, job_id: str, name: str, value: object, signal_id: str
    ) -> None:
        """Send a signal to a job with a broker id."""
        del queue
        self.signal(self._job(job_id), name, value, signal_id)

    async def submit_children(
        self, batch_id: str, children: Sequence[Submission], final: Submission
    ) -> None:
        """Enqueue the members of a job batch, unless it exists."""
        if batch_id not in self._children:
            jobs = self._children[batch_id] = list(map(self._add, children))
            self._open[batch_id] = final, jobs[::-1]

    async def find_failures(
        self, batch_id: str, children: Sequence[Submission]
    ) -> Mapping[int, str] | None:
        """Return the causes of the dead children, or None if some are pending."""
        del children
        if batch_id in self._open:
            return None
        jobs = enumerate(self._children[batch_id])
        dead = ((index, one) for index, one in jobs if one.state == "dead_lettered")
        return {index: f"job {one.receipt.id} is dead: {one.error}" for index, one in dead}

    def complete_job_batches(self) -> None:
        """Enqueue the final job of each job batch whose members have all ended."""
        for batch_id, (final, members) in list(self._open.items()):
            while members and members[-1].is_final:
                members.pop()
            if not members:
                del self._open[batch_id]
                self._add(final)

    def signal(self, job: StoredJob, name: str, value: object, signal_id: TextLike | None) -> None:
        """Store a signal, and wake the job if it waits for one."""
        reference = "" if signal_id is None else str(plain_text(signal_id))
        if job.is_final and job.state != "dead_lettered" and not job.steps.has_signal(reference):
            detail = f"job {job.receipt.id} has finished, and would never receive the signal"
            raise Conflict(detail, code="job_finished")
        encoded = self.replies.encode_result(value, "signal")
        job.steps.add_signal(Entry("signal", name, self._now_ms, encoded, reference))
        if job.state == "delayed" and job.steps.wait_to_end() is not None:
            self._harness.store.schedule(job, self._harness.now_s, self._harness.now_s)

    def suspension_s(self, job: StoredJob) -> float:
        """Return the time until a job that has just been suspended runs again."""
        wait = job.steps.pending_wait
        assert wait is not None
        if job.steps.wait_to_end() is not None:
            return 0
        return (wait.until_ms - self._now_ms) / 1000 if wait.until_ms else DELAY_S_MAX

    def cancel(self, job: StoredJob) -> None:
        """Cancel a job and its children, at any depth."""
        if job.is_final:
            return
        if job.is_pending:
            job.state = "cancelled"
        elif job.delivery is not None:
            job.delivery.lease.cancel()
        for step in job.steps.steps_with_children():
            self._open.pop(step.reference, None)
            for child in self._children.setdefault(step.reference, []):
                self.cancel(child)

    def timeline(self, job: StoredJob) -> list[TimelineEntry]:
        """Return a job's entries with their decoded values."""
        stored = (one for one in job.steps.after(0) if one.kind not in OUTPUT_KINDS)
        entries = map(_describe, map(job.steps.with_value, stored))
        return [replace(one, value=one.value and self.replies.decode(one.value)) for one in entries]

    def output(self, job: StoredJob) -> list[OutputEvent]:
        """Return the events that a new reader would get now."""
        events = [
            OutputEvent("output", one.sequence, self.replies.decode(json.loads(one.value)))
            for one in job.steps.after(0)
            if one.kind == "output"
        ]
        return [*events, OutputEvent("end", state=job.state)] if job.is_final else events

    @property
    def _now_ms(self) -> int:
        return round(self._harness.now_s * 1000)

    def _job(self, broker_id: str) -> StoredJob:
        return self._harness.store.jobs[int(broker_id.rpartition("-")[2])]

    def _add(self, submission: Submission) -> StoredJob:
        job_id = str(submission.message.idempotency_key)
        return self._harness.store.add(submission, job_id, self._harness.now_s, is_member=True)


def _describe(entry: Entry) -> TimelineEntry:
    kind, reference = entry.kind, entry.reference or None
    return TimelineEntry(
        entry.sequence,
        kind,
        entry.name,
        format_time(entry.at_ms / 1000),
        entry.attempt or None,
        json.loads(entry.value) if entry.value else None,
        signal=reference if kind in {"wait", "received"} else None,
        until=format_time(entry.until_ms / 1000) if entry.until_ms else None,
        job_batch=reference if kind == "step" else None,
        id=reference if kind == "signal" else None,
    )
