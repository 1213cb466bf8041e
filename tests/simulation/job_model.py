"""A model of the life of jobs, as ``docs/reference/jobs.md`` describes it. No I/O.

Each queue is one topic with one subscription, and a job has one delivery in progress at a time.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from itertools import product
from typing import Final, NamedTuple

MAX_ATTEMPTS: Final = 3
UNSETTLED: Final = ("waiting", "delayed", "leased")
FINISHED: Final = {
    "acknowledged": "acknowledged",
    "cancelled": "cancelled",
    "dead": "dead_lettered",
}
# From worst to best.
_MEMBER_OUTCOMES: Final = ("pending", "lost", "dead", "cancelled", "succeeded")


class Problem(Enum):
    """The answer for an id that selects no job."""

    GONE = "404 or 410"
    AMBIGUOUS = "409"


class Record(NamedTuple):
    """An entry of a job's history. Only a failed attempt has an error."""

    attempt: int
    outcome: str
    is_redriven: bool
    error: str | None = None


@dataclass(frozen=True)
class Queue:
    name: str
    has_history: bool
    removes_settled: bool
    remembers_keys: bool
    """Whether the deduplication window outlasts the run."""
    is_sqs: bool = False


@dataclass
class Delivery:
    """The progress of a job's message, or of a redriven copy. A seek back starts a new one."""

    state: str
    is_redriven: bool = False
    attempts: int = 0
    is_stopping: bool = False
    is_superseded: bool = False
    copy_id: str | None = None
    ack_id: str = ""
    result: object = None


@dataclass(eq=False)
class Job:
    """``ids`` has the broker id, and then the SQS message ids."""

    payload: str
    queue: Queue
    ids: list[str]
    publisher_id: str | None = None
    has_idempotency_key: bool = False
    is_delayed: bool = False
    delivery: Delivery = field(init=False)
    copy_ids: list[str] = field(default_factory=list)
    history: list[Record] = field(default_factory=list)
    earlier_attempts: int = 0
    """The attempts that the history had when the current delivery began."""
    dead_delivery: Delivery | None = None
    """The last delivery that a dead letter or its copy stands for."""
    letters_count: int = 0
    is_purged: bool = False
    is_replaced: bool = False
    """Whether a later publish with its key has asked to replace it."""
    is_sealed: bool = False
    """Whether its message may have left memory, so that only a log file has its id."""
    is_unindexed: bool = False
    """Whether it was restored from the bucket, which has no index of publishers' ids."""
    is_passed: bool = False
    """Whether a seek to ``latest`` has passed it."""
    member_outcome: str = "pending"

    def __post_init__(self) -> None:
        self.start_delivery()

    @property
    def state(self) -> str:
        return self.delivery.state

    @property
    def all_ids(self) -> list[str]:
        return [one for one in (*self.ids, *self.copy_ids, self.publisher_id) if one]

    @property
    def attempts(self) -> int:
        return self.earlier_attempts + self.delivery.attempts

    @property
    def is_recorded(self) -> bool:
        """Whether its broker id is certain to find it."""
        is_removed = self.is_purged or self.queue.removes_settled or self.is_replaced
        return self._has_records or not is_removed

    @property
    def may_be_forgotten(self) -> bool:
        """Whether the nodes may have lost the id of its removed message, with their memory or a log file."""
        return self.is_unindexed or (self.is_sealed and not self.is_recorded)

    @property
    def is_gone(self) -> bool:
        """Whether the job must not be found. Other removals happen in the background."""
        return self.is_purged and not self.history and self.dead_delivery is None

    @property
    def has_publish_time(self) -> bool:
        """Whether its message or a record of that is certain to be stored. Copies have their own times."""
        is_settled = self.state not in UNSETTLED or self.delivery.is_redriven
        is_removed = is_settled and (self.queue.removes_settled or self.is_replaced)
        is_removed |= is_settled and self.is_unindexed
        return not self.is_purged and (bool(self.history) or not is_removed)

    @property
    def has_two_causes(self) -> bool:
        """Whether it was replaced, but can also show as ``skipped``, after a seek or its removal."""
        is_removable = self.queue.removes_settled and bool(self.history)
        return self.is_replaced and (self.is_passed or is_removable)

    @property
    def is_skipped_without_a_trace(self) -> bool:
        """Whether a seek has skipped it after an SQS move, which deletes the dead letter."""
        return self.queue.is_sqs and self.delivery.is_redriven and self.state == "skipped"

    @property
    def partition(self) -> str:
        return self.ids[0].rpartition("-")[0]

    def is_found_by(self, job_id: str) -> bool:
        """Return whether one of its ids is certain to find it."""
        if job_id in self.copy_ids:
            return job_id == self.delivery.copy_id and self.state in UNSETTLED
        if job_id == self.publisher_id and self.is_unindexed:
            return self._has_records
        return self.is_recorded

    def start_delivery(self, *, is_redriven: bool = False) -> None:
        state = "delayed" if self.is_delayed and not is_redriven else "waiting"
        self.delivery = Delivery(state, is_redriven)
        self.earlier_attempts = self.history[-1].attempt if self.history else 0

    def lease(self, ack_id: str) -> None:
        self.delivery.state, self.delivery.ack_id = "leased", ack_id
        self.delivery.attempts += 1

    def acknowledge(self, result: object) -> None:
        self._record("acknowledged")
        self._settle("acknowledged", "succeeded")
        self.delivery.result = result if self.queue.has_history else None

    def fail(self, error: str | None, *, is_final: bool = False, is_delayed: bool = False) -> None:
        """End an attempt with a nack, a term, or without an error with the expiry of its lease."""
        if self.delivery.is_stopping:
            self._cancel_now()
            return
        self._record("failed" if error else "expired", error)
        if is_final or self.delivery.attempts == MAX_ATTEMPTS:
            self._record("dead")
            self._settle("dead_lettered", "dead")
            self.dead_delivery = self.delivery
            self.letters_count += 1
        elif self.delivery.is_superseded:
            self._settle("replaced")
        else:
            self.delivery.state = "delayed" if is_delayed else "waiting"

    def cancel(self) -> None:
        if self.state == "leased":
            self.delivery.is_stopping = True
        elif self.state in UNSETTLED:
            self._cancel_now()

    def replace(self) -> None:
        self.is_replaced = True
        if self.state == "leased":
            self.delivery.is_superseded = True
        elif self.state in UNSETTLED:
            self._settle("replaced")

    def redrive(self, copy_id: str | None, *, is_cancelled: bool) -> None:
        self.start_delivery(is_redriven=True)
        self.delivery.copy_id = copy_id
        self.copy_ids += [copy_id] if copy_id else []
        self.dead_delivery, self.letters_count = self.delivery, 0
        if is_cancelled:
            self._settle("cancelled", "cancelled")
        elif self.is_replaced:
            self._settle("replaced")

    def skip(self) -> None:
        """Apply a seek to ``latest``."""
        self.is_passed = True
        if self.delivery.is_stopping:
            self._cancel_now()
        elif self.state in UNSETTLED:
            self.delivery.attempts = max(0, self._recorded_attempts - self.earlier_attempts)
            self._settle("skipped", "lost")

    def rewind(self) -> None:
        """Apply a seek to ``earliest``."""
        if self.delivery.is_stopping:
            self._cancel_now()
        is_withdrawn = self.state in {"cancelled", "replaced"} and not self.delivery.is_redriven
        if not (is_withdrawn or self.is_purged):
            self.start_delivery()

    def purge(self) -> None:
        """Apply a purge of the topic, which leaves dead letters and redriven copies."""
        if self.delivery is not self.dead_delivery:
            self._settle("purged", "lost")
            self.delivery = self.dead_delivery or self.delivery
        self.is_purged, self.history, self.earlier_attempts = True, [], 0
        self.delivery.result = None

    @property
    def _has_records(self) -> bool:
        """Whether it is unsettled, or has a history or a dead letter. SQS deletes a moved letter."""
        has_letter = self.letters_count or (self.dead_delivery and not self.queue.is_sqs)
        return bool(self.history or has_letter or self.state in UNSETTLED)

    @property
    def _recorded_attempts(self) -> int:
        return self.history[-1].attempt if self.history else 0

    def _cancel_now(self) -> None:
        self._record("cancelled")
        self._settle("cancelled", "cancelled")

    def _settle(self, state: str, outcome: str = "pending") -> None:
        self.delivery.state, self.delivery.is_stopping = state, False
        self.member_outcome = max(self.member_outcome, outcome, key=_MEMBER_OUTCOMES.index)

    def _record(self, outcome: str, error: str | None = None) -> None:
        if self.queue.has_history:
            self.history.append(Record(self.attempts, outcome, self.delivery.is_redriven, error))


@dataclass(eq=False)
class JobBatch:
    id: str
    queue: Queue
    members: list[Job]
    holds_on_failure: bool
    is_cancelled: bool = False
    final_job: Job | None = None
    final_counts: Counter[str] | None = None

    @property
    def counts(self) -> Counter[str]:
        return self.final_counts or Counter(one.member_outcome for one in self.members)

    @property
    def state(self) -> str:
        counts = self.counts
        if self.is_cancelled:
            return "cancelling" if counts["pending"] else "cancelled"
        if self.holds_on_failure and (counts["dead"] or counts["lost"]):
            return "held"
        return "running" if counts["pending"] else "completed"

    def cancel(self) -> None:
        self.is_cancelled = True
        for member in self.members:
            if member.member_outcome in {"pending", "dead"}:
                member.cancel()

    def complete(self, final_job: Job) -> None:
        self.final_job, self.final_counts = final_job, self.counts


Answer = Job | JobBatch | Problem


@dataclass
class Model:
    """``jobs`` are in the order of their publishes. A restore has discarded the ``lost_ids``."""

    queues: list[Queue]
    jobs: list[Job] = field(default_factory=list)
    batches: dict[str, JobBatch] = field(default_factory=dict)
    lost_ids: list[str] = field(default_factory=list)

    def ids(self) -> list[str]:
        """Return every id of every job and job batch."""
        found = [one for job in self.jobs for one in job.all_ids]
        return list(dict.fromkeys([*found, *self.batches, *self.lost_ids]))

    def jobs_in(self, queue: Queue) -> list[Job]:
        return [job for job in self.jobs if job.queue == queue]

    def seal(self) -> None:
        for job in self.jobs:
            job.is_sealed = True

    def with_key(self, queue: Queue, key: str | None) -> list[Job]:
        keyed = (job for job in self.jobs_in(queue) if job.has_idempotency_key)
        return [job for job in keyed if job.publisher_id == key]

    def is_blocked(self, job: Job) -> bool:
        """Whether a replacement waits for a running job. It is ``waiting`` until a pull reaches it."""
        others = self.with_key(job.queue, job.publisher_id) if job.state == "waiting" else []
        return any(one.state == "leased" and one.delivery.is_superseded for one in others)

    def ready_jobs(self) -> list[Job]:
        return [job for job in self.jobs if job.state == "waiting" and not self.is_blocked(job)]

    def resolve(self, job_id: str, queue: Queue | None = None) -> set[Answer]:
        """Return the answers that a request for an id may get, optionally with a ``topic``.

        There are several only while it is open whether a job without a record has been removed.
        """
        jobs = self.jobs if queue is None else self.jobs_in(queue)
        by_topic = [
            _newest([job for job in jobs if job.queue == one and job_id in job.all_ids], job_id)
            for one in self.queues
        ]
        if queue is None and (batch := self.batches.get(job_id)):
            final = batch.final_job
            by_topic.append({batch if one is None else one for one in _present(final)})
        answers: set[Answer] = set()
        for choice in product(*by_topic):
            matches = [one for one in choice if one is not None] or [Problem.GONE]
            answers.add(matches[0] if len(matches) == 1 else Problem.AMBIGUOUS)
        return answers


def _present(job: Job | None) -> set[Job | None]:
    if job is None or job.is_gone:
        return {None}
    return {job} if job.is_recorded else {job, None}


def _newest(jobs: list[Job], job_id: str) -> set[Answer | None]:
    """Return what an id can match in one topic, where None is no match."""
    if not jobs:
        return {None}
    *older, job = jobs
    # Only the publish time orders the jobs of different partitions.
    others = [] if job.has_publish_time else [j for j in older if j.partition != job.partition]
    found = {one for one in _newest(others, job_id) if isinstance(one, Job)}
    if job.is_found_by(job_id):
        return found | {job}
    found |= {Problem.GONE, None} if job.is_gone else {Problem.GONE, None, job}
    # A removed message hides the older jobs for as long as a node remembers its id.
    return found | _newest(older, job_id) if job.may_be_forgotten else found
