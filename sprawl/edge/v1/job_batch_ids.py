"""Let the requests for one job take the id of a job batch, which stands for its final job."""

from typing import Final

from sprawl.broker.job_batches.access import is_author
from sprawl.broker.operation_table.job_lookup import MessageTarget, resolve_job, search_scope
from sprawl.broker.operations.requests.job_batches import JobBatchStatus, State
from sprawl.broker.operations.requests.subscriptions import DeliveryState
from sprawl.edge.request.call import Call
from sprawl.edge.schemas.explain import Cancellation, SubscriptionCancellation
from sprawl.edge.schemas.job_status import JobStatus
from sprawl.edge.v1.job_batches import describe
from sprawl.errors import Expired, NotAllowed, NotFound

_JOB_STATES: Final[dict[State, DeliveryState]] = {
    "running": "waiting",
    "publishing": "waiting",
    "held": "blocked",
    "completed": "acknowledged",
    "cancelling": "cancelled",
    "cancelled": "cancelled",
}


async def find_job_batch(call: Call, target: MessageTarget) -> JobBatchStatus | None:
    """Return the job batch that a request names. A topic or a subscription selects a job instead.

    Any publisher can give a job batch any id, so only the caller's own takes precedence over a job.
    """
    if target.topic is not None or target.subscription is not None:
        return None
    batch = await call.broker.job_batches.find(target.id, call.caller)
    if batch is None or is_author(call.principal, batch):
        return batch
    return None if await _names_job(call, target) else batch


async def _names_job(call: Call, target: MessageTarget) -> bool:
    """Return True if a job that the caller may see has the id, even if its message is removed."""
    it = call.execution()
    try:
        await resolve_job(it, target.id, search_scope(it, target, is_status=True))
    except Expired:
        return True
    except NotAllowed, NotFound:
        return False
    return True


def as_job_status(batch: JobBatchStatus) -> JobStatus:
    """Describe a job batch whose final job is not published, or cannot be shown."""
    progress, state = describe(batch), _JOB_STATES[batch.state]
    reason = progress["reason"]
    if batch.final_job_id is not None:
        state, reason = "unknown", "its final job is removed, or the caller may not see it"
    return {
        "id": batch.id,
        "publisher_id": batch.id,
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
