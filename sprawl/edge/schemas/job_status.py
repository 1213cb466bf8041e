"""The bodies of a job's status, and of a wait for many jobs."""

from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import Meta, Struct

from sprawl.common.api_types import Time
from sprawl.edge.schemas.explain import DeliveryFields
from sprawl.edge.schemas.job_batches import JobBatchDetails
from sprawl.edge.schemas.steps import TimelinePage
from sprawl.limits import (
    IDEMPOTENCY_KEY_BYTES_MAX,
    JOB_WAIT_JOBS_MAX,
    JOB_WAIT_S_MAX,
    TOPIC_BYTES_MAX,
)


class JobStatus(DeliveryFields):
    """One job in one subscription, which is null if the caller may not see it or there is none.

    `final` means that the job will not run again without a redrive or a seek. `result` has one of
    `json`, `base64`, `encrypted` and `error`. A `redacted` status lacks the result, errors, workers and
    progress, because the caller neither consumes the subscription nor has shown that it is the publisher.

    For the id of a job batch, `batch` has its progress, and the other fields describe its final job.
    A job with steps or signals has the first page of its `timeline`.
    """

    id: str
    publisher_id: Annotated[
        str | None, Meta(description="The id that the publisher chose. A generated key is not one.")
    ]
    task: str | None
    topic: str | None
    key: str | None
    published: Time
    subscription: str | None
    final: bool
    has_history: Annotated[bool, Meta(description="Whether the subscription keeps a history.")]
    redacted: bool
    error: Annotated[
        str | None,
        Meta(
            description="The last error. An acknowledged job has one only if its result is an error."
        ),
    ]
    result: Any
    batch: JobBatchDetails | None
    timeline: NotRequired[TimelinePage]


class AwaitedJob(Struct, forbid_unknown_fields=True):
    """A job's id, with the parameters of its status.

    For a job that is sent again, `waited_s` is the time since its wait began. A use of its id in another
    topic during that time is ignored.
    """

    id: Annotated[str, Meta(min_length=1, max_length=IDEMPOTENCY_KEY_BYTES_MAX)]
    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | None = None
    subscription: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | None = None
    idempotency_key: Annotated[str, Meta(max_length=IDEMPOTENCY_KEY_BYTES_MAX)] | None = None
    waited_s: Annotated[float, Meta(ge=0, le=1e9)] = 0


class WaitRequest(Struct, forbid_unknown_fields=True):
    """The jobs to wait for. The response ends after `wait_s`, even if some have no line yet."""

    jobs: Annotated[list[AwaitedJob], Meta(min_length=1, max_length=JOB_WAIT_JOBS_MAX)]
    wait_s: Annotated[int, Meta(ge=1, le=JOB_WAIT_S_MAX)] = JOB_WAIT_S_MAX


class WaitLine(TypedDict):
    """The `status` of the job at `index` of the request, or the `error` that its status request gets."""

    index: int
    status: NotRequired[JobStatus]
    error: NotRequired[dict[str, Any]]
