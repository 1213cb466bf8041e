"""The jobs of a ``TaskHarness``, with a node's rules for ids, debouncing and delivery order."""

import heapq
import itertools
import json
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

from sprawl.client.codec import headers_of
from sprawl.client.delay import with_delay
from sprawl.client.durations import to_seconds
from sprawl.client.explain import Attempt
from sprawl.client.job_ids import TASK_HEADER
from sprawl.client.job_status import JobStatus
from sprawl.client.message import Outgoing, Receipt
from sprawl.client.replacement import replacement_headers
from sprawl.client.validation import check_payload, to_bytes
from sprawl.errors import Conflict, NotFound, invalid_parameter
from sprawl.tasks.broker import JobRef
from sprawl.tasks.submission import PRIORITY_HEADER, Submission
from sprawl.testing.jobs import AsyncFakeJob
from sprawl.util.step_log import StepLog

_DEDUP_WINDOW_S: Final = 600


@dataclass(eq=False)
class StoredJob:
    """A job in a harness.

    Attributes:
        id: The id that ``enqueue`` has returned.
        queue: Its queue, as ``APP.QUEUE``.
        state: ``delayed``, ``waiting``, ``leased``, ``acknowledged``, ``dead_lettered``,
            ``cancelled`` or ``replaced``.
        attempts: The attempts that it has used.
        exception: What its last failed attempt has raised.
        progress: Every value that its attempts have reported.
    """

    id: str
    queue: str
    submission: Submission = field(repr=False)
    receipt: Receipt = field(repr=False)
    published_s: float = field(repr=False)
    state: str = "delayed"
    attempts: int = 0
    exception: BaseException | None = None
    progress: list[Any] = field(default_factory=list)
    due_s: float = field(default=0, repr=False)
    # The first publish of the wait that its replacements have continued.
    wait_start_s: float = field(default=0, repr=False)
    error: str | None = field(default=None, repr=False)
    output: bytes | None = field(default=None, repr=False)
    history: list[Attempt] = field(default_factory=list, repr=False)
    delivery: AsyncFakeJob | None = field(default=None, repr=False)
    is_replaced: bool = field(default=False, repr=False)
    steps: StepLog = field(default_factory=StepLog, repr=False)
    # Identifies its current entry among the delayed jobs, because a signal can end a delay.
    delay_number: int = field(default=0, repr=False)

    @property
    def task(self) -> str:
        """The task's name."""
        return self.headers[TASK_HEADER]

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments that were given, as JSON values."""
        return dict(json.loads(self.submission.message.data or ""))

    @property
    def headers(self) -> dict[str, str]:
        return {name: str(one) for name, one in (self.submission.message.headers or {}).items()}

    @property
    def key(self) -> str | None:
        """The tenant."""
        key = self.submission.message.key
        return None if key is None else to_bytes(key, "key").decode()

    @property
    def is_pending(self) -> bool:
        """Whether it waits for its time or for its turn."""
        return self.state in ("delayed", "waiting")

    @property
    def is_final(self) -> bool:
        return not self.is_pending and self.state != "leased"

    def record_attempt(self, outcome: str, now_s: float) -> None:
        """Add the current attempt to the history."""
        error = None if outcome == "acknowledged" else self.error
        ended = format_time(now_s)
        self.history.append(
            Attempt(attempt=self.attempts, outcome=outcome, ended=ended, error=error)
        )

    def to_status(self) -> JobStatus:
        """Describe the job as a node would."""
        is_done, delivery = self.state == "acknowledged", self.delivery
        return JobStatus(
            id=self.receipt.id,
            publisher_id=self.id,
            task=self.task,
            topic=self.queue,
            key=self.key,
            published=format_time(self.published_s),
            subscription=self.queue,
            state=self.state,
            reason=f"it is {self.state}",
            final=self.is_final,
            has_history=True,
            attempts=self.attempts,
            error=None if is_done else self.error,
            until=format_time(self.due_s) if self.state == "delayed" else None,
            stopping=delivery is not None and delivery.stop_reason == "cancelled",
            progress=delivery.calls.progress[-1] if delivery and delivery.calls.progress else None,
            history=list(self.history),
            result=json.loads(self.output) if is_done and self.output else None,
        )


class JobStore:
    """Holds jobs, and decides which one runs next."""

    def __init__(self) -> None:
        self.jobs: Final[list[StoredJob]] = []
        self._by_id: dict[str, list[StoredJob]] = defaultdict(list)
        self._sequence = itertools.count()
        self._delayed: list[tuple[float, int, StoredJob]] = []
        # By queue, priority, the turn of the job's tenant, and arrival.
        self._ready: list[tuple[str, int, int, int, StoredJob]] = []
        self._turn = 0
        self._next_turns: dict[tuple[str, int, str | None], int] = {}

    def add(
        self, submission: Submission, job_id: str, now_s: float, *, is_member: bool = False
    ) -> StoredJob:
        """Store a job, or return the one that it duplicates. A job batch's member duplicates none."""
        _validate(submission)
        queue, offset = submission.queue, len(self.jobs)
        receipt = Receipt(
            f"aaaaaaaaaaaaa-0-{offset}", queue, 0, offset, int(now_s * 1000), "memory"
        )
        job = StoredJob(job_id, queue, submission, receipt, now_s, wait_start_s=now_s)
        due_s = _due_s(submission.message, now_s)
        earlier = next((one for one in reversed(self._by_id[job_id]) if one.queue == queue), None)
        if submission.is_replacement:
            if earlier is not None and not earlier.is_final:
                earlier.is_replaced = True
                if earlier.is_pending:
                    earlier.state = "replaced"
                    job.wait_start_s = now_s if earlier.attempts else earlier.wait_start_s
            if submission.max_delay_s is not None:
                due_s = min(due_s, job.wait_start_s + to_seconds(submission.max_delay_s))
        elif earlier is not None and not is_member and _holds_id(earlier, now_s):
            if earlier.submission.is_replacement or _contents(earlier) != _contents(job):
                detail = "this idempotency key was already used for a different message"
                raise Conflict(detail, code="idempotency_conflict")
            return earlier
        self.jobs.append(job)
        self._by_id[job_id].append(job)
        self.schedule(job, due_s, now_s)
        return job

    def find(self, queue: str | None, ref: JobRef) -> StoredJob:
        """Return the job with a receipt, or the newest one with an id."""
        if isinstance(ref, Receipt):
            return self.jobs[ref.offset]
        for job in reversed(self._by_id.get(ref, ())):
            if queue in (None, job.queue):
                return job
        raise NotFound(f"no job has the id {ref}", code="message_not_found")

    def schedule(self, job: StoredJob, due_s: float, now_s: float) -> None:
        """Make a job wait until ``due_s``."""
        job.state, job.due_s, job.delay_number = "delayed", due_s, next(self._sequence)
        heapq.heappush(self._delayed, (due_s, job.delay_number, job))
        self.release_due(now_s)

    def release_due(self, now_s: float) -> None:
        """End the delays that have passed."""
        while self._delayed and self._delayed[0][0] <= now_s:
            _, sequence, job = heapq.heappop(self._delayed)
            if job.is_pending and job.delay_number == sequence:
                job.state = "waiting"
                priority = int(job.headers.get(PRIORITY_HEADER, 0))
                tenant = job.queue, priority, job.key
                turn = max(self._turn, self._next_turns.get(tenant, 0))
                self._next_turns[tenant] = turn + 1
                heapq.heappush(self._ready, (job.queue, priority, turn, sequence, job))

    def next_due_s(self) -> float | None:
        """Return the time at which the next delay ends."""
        return self._delayed[0][0] if self._delayed else None

    def take(self) -> StoredJob | None:
        """Remove the next due job from its queue."""
        while self._ready:
            _, _, turn, _, job = heapq.heappop(self._ready)
            if job.is_pending:
                self._turn = turn
                return job
        return None


def format_time(time_s: float) -> str:
    """Format a Unix time as a node does."""
    text = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def _holds_id(job: StoredJob, now_s: float) -> bool:
    is_in_window = now_s < job.published_s + _DEDUP_WINDOW_S
    return job.is_pending or (is_in_window and job.state != "cancelled")


def _contents(job: StoredJob) -> object:
    message = job.submission.message
    return message.data, job.key, with_delay(message.headers, message.delay_s, message.at)


def _validate(submission: Submission) -> None:
    """Apply the checks of ``Client.publish``."""
    message = submission.message
    headers = with_delay(message.headers, message.delay_s, message.at)
    headers_of(headers, message.content_type, None, message.idempotency_key)
    check_payload(to_bytes(message.data))
    if submission.is_replacement:
        replacement_headers("replace", submission.max_delay_s, None, message.idempotency_key)


def _due_s(message: Outgoing, now_s: float) -> float:
    if (at := message.at) is None:
        return now_s + (to_seconds(message.delay_s) or 0)
    try:
        time = datetime.fromisoformat(at.strip()) if isinstance(at, str) else at
    except ValueError:
        time = None
    if time is None or time.utcoffset() is None:
        raise invalid_parameter(f"at must be an RFC 3339 time, not {at!r}")
    return time.timestamp()
