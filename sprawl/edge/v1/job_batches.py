"""Handlers for ``/v1/job-batches``. Any node serves them, through operations on the slot leaders."""

from typing import get_args

from msgspec import to_builtins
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
from sprawl.edge.request.authorized_operations import authorized_operations
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339, rfc3339_or_none
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.previews import effects_response
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.job_batches import JobBatchDetails, JobBatchSummary
from sprawl.edge.schemas.requests import Nothing
from sprawl.errors import invalid_parameter
from sprawl.limits import JOB_BATCH_WAIT_S_MAX, TOPICS_PAGE_MAX


async def submit(call: Call) -> Response:
    """Store a job batch and its members (201), or return the same one from an earlier attempt (200)."""
    request = SubmitJobBatch(call.path["batch"], call.take_body())
    with call.broker.producers.atomic_publisher.reserving_memory(len(request.body)):
        status, is_new = await call.broker.job_batches.run(request, call.caller)
    return json_response(describe(status), 201 if is_new else 200)


async def get(call: Call) -> Response:
    """Return a job batch's progress."""
    wait_s = integer(call.query, "wait_s", 0, 0, JOB_BATCH_WAIT_S_MAX)
    request = DescribeJobBatch(call.path["batch"], wait_s)
    status = await call.broker.job_batches.run(request, call.caller)
    authorized = authorized_operations(
        call, change=lambda: may_change(call.principal, call.broker.delivery, status)
    )
    return json_response({**describe(status), **authorized})


async def cancel(call: Call) -> Response:
    """Cancel a job batch's pending members and its final job."""
    decode(call.body, Nothing)
    status, effects = await cancel_job_batch(call, call.path["batch"])
    return effects_response(call, effects, describe(status), requested=effects)


async def cancel_job_batch(call: Call, batch_id: str) -> tuple[JobBatchStatus, Effects]:
    """Cancel a job batch unless this is a dry run, and return it with the effects."""
    if call.needs_preview:
        status, effects = await _run_cancellation(call, CancelJobBatch(batch_id, is_dry=True))
        # One that has ended stays as it is, and the confirmation may be for its final job.
        if not (effects and call.may_apply(effects)):
            return status, effects
    return await _run_cancellation(call, CancelJobBatch(batch_id))


async def _run_cancellation(call: Call, request: CancelJobBatch) -> tuple[JobBatchStatus, Effects]:
    status, pending_count = await call.broker.job_batches.run(request, call.caller)
    effects, subject = Effects(subject=status.created_ns), Subject("job_batch", status.id)
    if pending_count is not None:
        count = Count(pending_count, is_exact=False)
        text = f"{subject} cancels {count.of('pending job')} and publishes no final job"
        effects.add(subject.effect("skip", text, count))
    return status, effects


async def resume(call: Call) -> Response:
    """Make a job batch continue despite its failed members."""
    decode(call.body, Nothing)
    status = await call.broker.job_batches.run(ResumeJobBatch(call.path["batch"]), call.caller)
    return json_response(describe(status))


async def delete(call: Call) -> Response:
    """Delete the record of a job batch that has ended, which frees its id."""
    batch_id, run, created_ns = call.path["batch"], call.broker.job_batches.run, None
    if call.needs_preview:
        await run(DeleteJobBatch(batch_id, is_dry=True), call.caller)
        created_ns = (await run(DescribeJobBatch(batch_id), call.caller)).created_ns
    subject = Subject("job_batch", batch_id)
    effect = subject.effect("delete", f"{subject} loses its status and its id is free")
    if call.may_apply(effects := Effects([effect], subject=created_ns)):
        await run(DeleteJobBatch(batch_id), call.caller)
    return effects_response(call, effects, status=204, requested=effects)


async def page(call: Call) -> Response:
    """Return one page of job batches, ordered by id."""
    limit = integer(call.query, "limit", 100, 1, TOPICS_PAGE_MAX)
    prefix, token = call.query.get("prefix", ""), call.query.get("page_token", "")
    wanted, states = call.query.get("state"), get_args(State)
    state: State | None = next((one for one in states if one == wanted), None)
    if wanted is not None and state is None:
        raise invalid_parameter(f"state {wanted[:64]!r} is not one of {', '.join(states)}")
    found, next_token = await call.broker.job_batches.page(call.caller, prefix, token, state, limit)
    return json_response({"job_batches": list(map(_summary, found)), "next_page_token": next_token})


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
