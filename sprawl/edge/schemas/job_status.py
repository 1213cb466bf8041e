"""The body of a job's status."""

from typing import Any

from sprawl.edge.schemas.explain import DeliveryFields
from sprawl.edge.schemas.fields import Time
from sprawl.edge.schemas.job_batches import JobBatchDetails


class JobStatus(DeliveryFields):
    """One job in one subscription, which is null if the caller may not see it or there is none.

    `final` means that the job will not run again without a redrive or a seek. `result` has one of
    `json`, `base64`, `encrypted` and `error`. A `redacted` status lacks the result, errors, workers and
    progress, because the caller neither consumes the subscription nor has shown that it is the publisher.

    For the id of a job batch, `batch` has its progress, and the other fields describe its final job.
    """

    id: str
    publisher_id: str | None
    topic: str | None
    key: str | None
    published: Time
    subscription: str | None
    final: bool
    has_history: bool
    redacted: bool
    error: str | None
    result: Any
    batch: JobBatchDetails | None
