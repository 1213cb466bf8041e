"""The bodies of the requests for a job's steps, signals and timeline."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta, Struct

from sprawl.common.api_types import Time
from sprawl.edge.schemas.replies import Reply
from sprawl.limits import (
    DELAY_S_MAX,
    IDEMPOTENCY_KEY_BYTES_MAX,
    STEP_NAME_LENGTH_MAX,
    STEP_REQUESTS_MAX,
    TOPIC_BYTES_MAX,
)

_Name = Annotated[str, Meta(min_length=1, max_length=STEP_NAME_LENGTH_MAX)]
_Id = Annotated[str, Meta(min_length=1, max_length=IDEMPOTENCY_KEY_BYTES_MAX)]
_Topic = Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)]
_Number = Annotated[int, Meta(ge=0, le=1 << 53)]
_CENTURY_S = 100 * DELAY_S_MAX


class StepWrite(Struct, forbid_unknown_fields=True):
    """A value to store. A `step` keeps its first value, and a `cursor` its last. Both need a `name`.

    `step` is the unfinished step that a cursor or an `output` belongs to. `job_batch` makes a step the
    parent of that job batch, whose id must start with the job's id and a dot.
    """

    kind: Literal["step", "cursor", "output"]
    value: Reply
    name: _Name | None = None
    step: _Name | None = None
    job_batch: _Id | None = None


class StepWait(Struct, forbid_unknown_fields=True):
    """A wait for the next signal with a name, or until `timeout_s` after the wait's first request.

    The job is also delivered again after each `poll_s`, without ending the wait.
    """

    name: _Name
    signal: _Name | None = None
    timeout_s: Annotated[float, Meta(ge=0, le=_CENTURY_S)] | None = None
    poll_s: Annotated[float, Meta(ge=0.1, le=DELAY_S_MAX)] = DELAY_S_MAX


class JobSteps(Struct, forbid_unknown_fields=True):
    """The request of one running job. It stores `write`, and then runs `wait`.

    With `after`, the response has the entries with a higher `sequence`. `attempt_id` names one run of
    the handler, and defaults to the ack id. If that run has already sent this `number` or a higher one,
    `write` is ignored. `attempt` is recorded in the timeline.
    """

    ack_id: Annotated[str, Meta(max_length=256)]
    attempt: Annotated[int, Meta(ge=1, le=65_535)] = 1
    attempt_id: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    number: _Number = 0
    after: _Number | None = None
    write: Annotated[list[StepWrite], Meta(max_length=STEP_REQUESTS_MAX)] = []
    wait: StepWait | None = None


class StepsRequest(Struct, forbid_unknown_fields=True):
    """The requests of some running jobs."""

    jobs: Annotated[list[JobSteps], Meta(min_length=1, max_length=STEP_REQUESTS_MAX)]


class StepEntry(TypedDict):
    """An event in a job's life. A `wait` ends with a `received` or `elapsed` entry of the same name."""

    sequence: int
    kind: Literal["step", "cursor", "wait", "received", "elapsed", "signal"]
    name: str
    at: Time
    attempt: NotRequired[int]
    value: NotRequired[Any]
    signal: NotRequired[str]
    until: NotRequired[Time]
    job_batch: NotRequired[str]
    id: NotRequired[str]


class JobStepsResult(TypedDict):
    """The result for one job. After `suspended`, the ack id is no longer valid.

    `entries` also has the written steps that were stored before, and the state of the `wait`.
    `progress_attempt` is the last attempt that has stored a step or a cursor or has ended a wait, or 0.
    With `has_more`, the response had no room for all entries; continue with `sequence` as `after`.
    With `rejected`, `error` is the problem.
    """

    result: Literal["ok", "suspended", "rejected", "cancelled", "stale", "foreign", "forged"]
    entries: list[StepEntry]
    sequence: int
    progress_attempt: int
    has_more: NotRequired[bool]
    error: NotRequired[dict[str, Any]]


class StepsResults(TypedDict):
    """A result for each job of the request."""

    results: list[JobStepsResult]


class SignalRequest(Struct, forbid_unknown_fields=True):
    """A signal. A job receives each `id` once, so a request with one is safe to repeat.

    The other fields select the job, as for its status.
    """

    name: _Name
    value: Reply | None = None
    id: _Id | None = None
    topic: _Topic | None = None
    subscription: _Topic | None = None
    idempotency_key: _Id | None = None


class SignalReceipt(TypedDict):
    """The broker id of the job, and whether it already had a signal with this id."""

    job_id: str
    duplicate: bool


class TimelinePage(TypedDict):
    """Entries in the order in which they were stored. Pass `next_after` as `after` until it is null."""

    entries: list[StepEntry]
    next_after: int | None
