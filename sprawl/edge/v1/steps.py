"""The endpoints that store a job's steps and signals, and that list its timeline."""

from functools import partial
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from starlette.responses import Response

from sprawl._hot.step_requests import StepBatch, encode_value
from sprawl.broker.operation_table.job_access import (
    MessageTarget,
    search_scope,
    subscription_not_found,
)
from sprawl.broker.operation_table.job_lookup import find_job_batch, resolve_job
from sprawl.broker.operation_table.message_changes import is_proven_publisher
from sprawl.broker.operation_table.promotion import CHANGE_ERRORS, LOOKUP_ERRORS
from sprawl.broker.operations.requests.steps import (
    ApplySteps,
    ReadSteps,
    StoreSignal,
)
from sprawl.broker.search.cluster_search import complete_search
from sprawl.broker.subscriptions.access import may_change_messages
from sprawl.common.api_types import Query
from sprawl.common.features import Feature, require_feature
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.json_body import decode
from sprawl.edge.schemas.steps import (
    SignalReceipt,
    SignalRequest,
    StepsRequest,
    StepsResults,
    TimelinePage,
)
from sprawl.edge.v1.job_status import OPEN_STATES, describe, look_up, select_delivery
from sprawl.edge.v1.job_timeline import describe_page
from sprawl.errors import NotFound
from sprawl.limits import ACK_BODY_BYTES_MAX
from sprawl.security import rights
from sprawl.util.decoding import prepared

_BODY_ERRORS: Final = ("bad_json", "invalid_member", "missing_member", "storage_full", "too_large")
_NULL: Final = b'{"json":null}'

Topic = Annotated[str, Query("Match the id only in this topic.")] | None
Subscription = Annotated[str, Query("Needed if several subscriptions deliver the job.")] | None
PublisherKey = Annotated[str, Query("Shows that a publisher asks for its own job.")] | None


@endpoint(
    ApplySteps,
    request=StepsRequest,
    body_bytes_max=ACK_BODY_BYTES_MAX,
    responses={200: StepsResults},
    errors=(*_BODY_ERRORS, "not_available", "step_conflict", "subscription_not_found"),
)
async def apply_steps(call: Call, name: str) -> Response:
    """Store the steps and the output of running jobs, read the stored steps, or suspend jobs."""
    require_feature(call.view.cluster, Feature.STEPS, "storing steps")
    batch = StepBatch(_decode_exactly(call.take_body(), StepsRequest).jobs)
    return json_response({"results": await call.run(ApplySteps(name, batch))})


@endpoint(
    "POST /v1/messages/{id}:signal",
    permission="follow",
    is_routine=True,
    request=SignalRequest,
    body_bytes_max=ACK_BODY_BYTES_MAX,
    errors=(*CHANGE_ERRORS, *_BODY_ERRORS, "ambiguous_subscription", "job_finished"),
)
async def signal_job(call: Call, job_id: str) -> SignalReceipt:
    """Send a signal to a job. It is stored until one of the job's waits receives it."""
    require_feature(call.view.cluster, Feature.STEPS, "a signal")
    it, request = call.execution(), _decode_exactly(call.take_body(), SignalRequest)
    value = _NULL if request.value is None else encode_value(request.value, "")
    target = MessageTarget(job_id, request.topic, request.subscription, request.idempotency_key)
    if await find_job_batch(it, target) is not None:
        detail = f"{job_id} is a job batch, which takes no signals; use the id of one of its jobs"
        raise NotFound(detail, code="message_not_found")
    scope = search_scope(it, target, includes_published=True)
    job = await complete_search(partial(resolve_job, it, job_id, scope, is_change=True))
    subscription, status = await select_delivery(it, job, request.subscription)
    if subscription is None:
        raise subscription_not_found(f"of topic {job.topic}")
    name = subscription.name
    is_consumer = may_change_messages(it.principal, name, subscription.config)
    if not (is_consumer or await is_proven_publisher(it, job, target)):
        raise rights.forbidden(it.principal, "signal a job that it has not published")
    # A redrive continues a dead job.
    is_finished = status.state not in {*OPEN_STATES, "dead_lettered"}
    signal = StoreSignal(name, job.origin, request.name, value, request.id or "", is_finished)
    return {"job_id": job.origin, "duplicate": not await call.broker.operations.run(signal)}


@endpoint(
    "GET /v1/messages/{id}:timeline",
    permission="follow",
    errors=(*LOOKUP_ERRORS, "ambiguous_subscription", "invalid_parameter", "invalid_topic"),
)
async def list_timeline(
    call: Call,
    job_id: str,
    after: Annotated[int, Meta(ge=0, le=1 << 53), Query("The previous `next_after`.")] = 0,
    values: Annotated[bool, Query("Include the values of steps and signals.")] = False,
    topic: Topic = None,
    subscription: Subscription = None,
    idempotency_key: PublisherKey = None,
) -> TimelinePage:
    """List the steps, waits, signals and children of a job."""
    target = MessageTarget(job_id, topic, subscription, idempotency_key)
    name, origin = await find_own_job(call, target)
    if not call.broker.steps.logs.has_steps(name):
        return {"entries": [], "next_after": None}
    request = ReadSteps(name, origin, after, has_values=values)
    return describe_page(await call.broker.operations.run(request))


async def find_own_job(call: Call, target: MessageTarget) -> tuple[str, str]:
    """Return the subscription and the broker id of a job whose result the caller may see."""
    report = await look_up(it := call.execution(), target)
    if report.job is None:
        detail = f"job batch {target.id} has not published a final job"
        raise NotFound(detail, code="message_not_found")
    if report.subscription is None:
        raise subscription_not_found(f"of topic {report.job.topic}")
    if (await describe(it, report))["redacted"]:
        raise rights.forbidden(it.principal, "see the steps or the output of this job")
    return report.subscription.name, report.job.origin


def _decode_exactly[T](body: bytes, model: type[T]) -> T:
    """Like ``decode``, which only reports the errors here, because it rounds very large integers."""
    try:
        return msgspec.json.decode(body, type=prepared(model))
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return decode(body, model)
