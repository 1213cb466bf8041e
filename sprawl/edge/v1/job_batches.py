"""Handlers for ``/v1/job-batches``. Any node serves them, through operations on the slot leaders."""

from typing import Annotated, Final, cast, get_args

from msgspec import Meta, to_builtins
from starlette.responses import Response

from sprawl.broker.effects.model import Count, Effects, Subject
from sprawl.broker.job_batches.access import may_change
from sprawl.broker.operations.requests.job_batches import (
    CancelJobBatch,
    DeleteJobBatch,
    DescribeJobBatch,
    JobBatchStatus,
    ResumeJobBatch,
    State,
    SubmitJobBatch,
)
from sprawl.common.api_types import Limit, PageToken, Query
from sprawl.edge.request.authorized_operations import authorized_operations
from sprawl.edge.request.call import Call, Changed
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.formats import json_response, rfc3339, rfc3339_or_none
from sprawl.edge.request.query import QueryParams
from sprawl.edge.schemas.job_batches import (
    JobBatchCancellation,
    JobBatchDetails,
    JobBatchPage,
    JobBatchRequest,
    JobBatchSummary,
    ShownJobBatch,
)
from sprawl.edge.schemas.requests import Nothing
from sprawl.errors import invalid_parameter
from sprawl.limits import BODY_BYTES_MAX, JOB_BATCH_WAIT_S_MAX

_LOOKUP_ERRORS: Final = ("invalid_parameter", "job_batch_not_found")
_Wait = Annotated[
    int,
    Meta(ge=0, le=JOB_BATCH_WAIT_S_MAX),
    Query("Wait this long for the job batch to be completed, cancelled or held."),
]


def _parse_state(query: QueryParams, name: str) -> str:
    if (state := query[name]) not in get_args(State):
        raise invalid_parameter(f"state {state[:64]!r} is not one of {', '.join(get_args(State))}")
    return state


@endpoint(
    SubmitJobBatch,
    request=JobBatchRequest,
    body_bytes_max=BODY_BYTES_MAX,
    responses={200: JobBatchDetails, 201: JobBatchDetails},
    errors=(
        "bad_json",
        "busy",
        "invalid_member",
        "invalid_parameter",
        "invalid_topic",
        "job_batch_conflict",
        "mirror_read_only",
        "missing_member",
        "storage_full",
        "subscription_not_found",
        "too_large",
        "topic_not_found",
    ),
)
async def submit_job_batch(call: Call, batch_id: str) -> Response:
    """Publish a set of jobs atomically, and a final job once they have finished.

    The status is 200 for the same job batch from an earlier attempt.
    """
    request = SubmitJobBatch(batch_id, call.take_body())
    with call.broker.producers.atomic_publisher.reserving_memory(len(request.body)):
        status, is_new = await call.run(request)
    return json_response(describe(status), 201 if is_new else 200)


@endpoint(DescribeJobBatch, errors=_LOOKUP_ERRORS)
async def get_job_batch(call: Call, batch_id: str, wait_s: _Wait = 0) -> ShownJobBatch:
    """Show the progress of a job batch."""
    status = await call.run(DescribeJobBatch(batch_id, wait_s))
    authorized = authorized_operations(
        call, change=lambda: may_change(call.principal, call.broker.delivery, status)
    )
    return {**describe(status), **authorized}


@endpoint(CancelJobBatch, request=Nothing, errors=_LOOKUP_ERRORS)
async def cancel(call: Call, batch_id: str) -> Changed[JobBatchCancellation]:
    """Cancel the pending members of a job batch, and its final job."""
    status, effects = await cancel_job_batch(call, batch_id)
    return Changed(effects, cast("JobBatchCancellation", describe(status)), requested=effects)


async def cancel_job_batch(call: Call, batch_id: str) -> tuple[JobBatchStatus, Effects]:
    """Cancel a job batch unless this is a dry run, and return it with the effects."""
    if call.needs_preview:
        status, effects = await _run_cancellation(call, CancelJobBatch(batch_id, is_dry=True))
        # One that has ended stays as it is, and the confirmation may be for its final job.
        if not (effects and call.may_apply(effects)):
            return status, effects
    return await _run_cancellation(call, CancelJobBatch(batch_id))


async def _run_cancellation(call: Call, request: CancelJobBatch) -> tuple[JobBatchStatus, Effects]:
    status, pending_count = await call.run(request)
    effects, subject = Effects(subject=status.created_ns), Subject("job_batch", status.id)
    if pending_count is not None:
        count = Count(pending_count, is_exact=False)
        text = f"{subject} cancels {count.of('pending job')} and publishes no final job"
        effects.add(subject.effect("skip", text, count))
    return status, effects


@endpoint(ResumeJobBatch, request=Nothing, errors=_LOOKUP_ERRORS)
async def resume_job_batch(call: Call, batch_id: str) -> JobBatchDetails:
    """Make a job batch continue despite its dead and lost members."""
    return describe(await call.run(ResumeJobBatch(batch_id)))


@endpoint(DeleteJobBatch, errors=(*_LOOKUP_ERRORS, "job_batch_conflict"))
async def delete_job_batch(call: Call, batch_id: str) -> Changed[None]:
    """Delete the status of a job batch that has ended, so that its id can be used again."""
    created_ns = None
    if call.needs_preview:
        await call.run(DeleteJobBatch(batch_id, is_dry=True))
        created_ns = (await call.run(DescribeJobBatch(batch_id))).created_ns
    subject = Subject("job_batch", batch_id)
    effect = subject.effect("delete", f"{subject} loses its status and its id is free")
    if call.may_apply(effects := Effects([effect], subject=created_ns)):
        await call.run(DeleteJobBatch(batch_id))
    return Changed(effects, None, requested=effects)


@endpoint("GET /v1/job-batches", permission="authenticated")
async def list_job_batches(
    call: Call,
    prefix: Annotated[str, Query("Return only ids with this prefix.")] = "",
    state: Annotated[State, Query("Return only job batches in this state.", _parse_state)]
    | None = None,
    limit: Limit = 100,
    page_token: PageToken = "",
) -> JobBatchPage:
    """List job batches, ordered by id."""
    found, next_token = await call.broker.job_batches.page(
        call.caller, prefix, page_token, state, limit
    )
    return {"job_batches": list(map(_summary, found)), "next_page_token": next_token}


def describe(status: JobBatchStatus) -> JobBatchDetails:
    """Return the JSON of a job batch."""
    return {
        **_summary(status),
        "reason": _reason(status),
        "failures": to_builtins(status.failures),
        "batches": list(map(_summary, status.batches)),
    }


def _summary(status: JobBatchStatus) -> JobBatchSummary:
    return {
        "id": status.id,
        "state": status.state,
        "subscription": status.subscription,
        "on_failure": status.on_failure,
        "owner": status.author or None,
        "created_at": rfc3339(status.created_ns),
        "ended_at": rfc3339_or_none(status.ended_ns),
        "counts": to_builtins(status.counts),
        "total_counts": to_builtins(status.total_counts),
        "final_job_id": status.final_job_id,
        "error": status.error,
    }


def _reason(status: JobBatchStatus) -> str:
    """Say in one sentence what a job batch is waiting for."""
    counts = status.total_counts
    cause = "" if status.error is None else f"; the last attempt failed: {status.error}"
    match status.state:
        case "running":
            return f"{counts.pending} of {counts.total} members have not finished{cause}"
        case "held":
            remedies = ["redrive or purge the dead letters"] if counts.dead else []
            return (
                f"it waits for {counts.dead} dead and {counts.lost} lost members; "
                + ", or ".join([*remedies, "resume or cancel the job batch"])
            )
        case "publishing":
            return f"all members have finished, and its final job is being published{cause}"
        case "completed":
            final_job = "" if status.final_job_id is None else ", and its final job is published"
            return f"all members have finished{final_job}"
        case "cancelling":
            return f"it is cancelled, and {counts.pending} members have not stopped yet{cause}"
        case "cancelled":
            return "it was cancelled"
