"""Describe a job batch as a job, because its id stands for its final job."""

from typing import Final

from sprawl.broker.job_batches.access import is_author
from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.broker.operations.requests.job_batches import JobBatchStatus, State
from sprawl.broker.operations.requests.subscriptions import DeliveryState
from sprawl.edge.schemas.explain import Cancellation, SubscriptionCancellation
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.v1.job_batches import describe
from sprawl.security.principal import Principal

_JOB_STATES: Final[dict[State, DeliveryState]] = {
    "running": "waiting",
    "publishing": "waiting",
    "held": "blocked",
    "completed": "acknowledged",
    "cancelling": "cancelled",
    "cancelled": "cancelled",
}


def final_job_of(batch: JobBatchStatus, principal: Principal | None) -> MessageTarget:
    """Name a job batch's final job, whose publisher is the author of the job batch."""
    assert batch.final_job_id is not None
    return MessageTarget(batch.final_job_id, is_own=is_author(principal, batch))


def as_job_status(batch: JobBatchStatus) -> JobStatus:
    """Describe a job batch whose final job is not published, or cannot be shown."""
    progress, state = describe(batch), _JOB_STATES[batch.state]
    reason = progress["reason"]
    if batch.final_job_id is not None:
        state, reason = "unknown", "its final job is removed, or the caller may not see it"
    return {
        "id": batch.id,
        "publisher_id": batch.id,
        "task": None,
        "topic": None,
        "key": None,
        "published": progress["created_at"],
        "subscription": batch.subscription,
        "state": state,
        "reason": reason,
        "final": state not in {"waiting", "blocked"},
        "has_history": False,
        "redacted": False,
        "attempts": None,
        "error": batch.error,
        "until": None,
        "leased_at": None,
        "blocked_by": None,
        "dead_letter": None,
        "redriven": False,
        "stopping": batch.state == "cancelling",
        "progress": None,
        "progress_at": None,
        "history": [],
        "result": None,
        "batch": progress,
    }


def as_cancellation(batch: JobBatchStatus) -> Cancellation:
    """Describe the cancellation of a job batch that has not published a final job."""
    entry: SubscriptionCancellation = {"name": batch.subscription, "result": "cancelled"}
    if is_stopping := batch.state == "cancelling":
        entry |= {"result": "leased", "stopping": True}
    elif batch.state == "completed":
        entry["result"] = "settled"
    return {
        "id": batch.id,
        "cancelled": entry["result"] == "cancelled",
        "stopping": is_stopping,
        "subscriptions": [entry],
    }
