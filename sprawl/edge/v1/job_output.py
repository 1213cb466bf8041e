"""Stream a job's output as server-sent events."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from typing import Annotated, Any, Final

import orjson
from msgspec import Meta, structs
from starlette.responses import Response, StreamingResponse

from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.broker.operation_table.job_lookup import find_job_batch
from sprawl.broker.operation_table.permissions import authorize
from sprawl.broker.operation_table.promotion import LOOKUP_ERRORS
from sprawl.broker.operations.requests.steps import ReadSteps, Timeline
from sprawl.broker.search.cluster_search import complete_search
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_waiter import UNPUBLISHED_CODES
from sprawl.common.api_types import Header, Query
from sprawl.common.features import Feature, require_feature
from sprawl.edge.request import event_source
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.endpoint import TICKET
from sprawl.edge.v1.job_status import OPEN_STATES, wait_for_end
from sprawl.edge.v1.steps import PublisherKey, Subscription, Topic, find_own_job
from sprawl.errors import Expired, InvalidRequest, NotFound, SprawlError
from sprawl.limits import JOB_WAIT_S_MAX
from sprawl.security import rights
from sprawl.security.principal import TicketJob
from sprawl.util.step_entries import Entry

_END_ID: Final = "end"
# This is also how long a reader can take to notice that its subscription has moved to another node.
_HEARTBEAT_S: Final = 10
_RECHECK_S: Final = 30
_POLL_S: Final = 1

_WaitS = Annotated[int, Meta(ge=1, le=JOB_WAIT_S_MAX), Query("End the response after this time.")]
_WaitsForPublish = Annotated[bool, Query("Let an `EventSource` wait until the job exists.")]


@endpoint(
    "GET /v1/messages/{id}:output",
    permission="follow",
    parameters=(TICKET,),
    responses={200: str, 204: None},
    response_types=(event_source.MEDIA_TYPE,),
    errors=(
        *LOOKUP_ERRORS,
        "ambiguous_subscription",
        "invalid_header",
        "invalid_parameter",
        "not_available",
    ),
)
async def follow_output(
    call: Call,
    job_id: str,
    topic: Topic = None,
    subscription: Subscription = None,
    idempotency_key: PublisherKey = None,
    wait_s: _WaitS | None = None,
    wait_for_publish: _WaitsForPublish | None = None,
    last_id: Annotated[str, Header("Last-Event-ID", "Continue after this event.")] = "0",
) -> Response:
    """Follow the output of a job until the job ends."""
    require_feature(call.view.cluster, Feature.STEPS, "following a job's output")
    if last_id == _END_ID:
        # This status stops a browser's reconnections.
        return Response(status_code=204)
    if not (last_id.isascii() and last_id.isdigit() and len(last_id) < 16):
        detail = f"Last-Event-ID {last_id[:32]!r} is not the id of one of this stream's events"
        raise InvalidRequest(detail, code="invalid_header")
    job = TicketJob(job_id, topic, subscription, idempotency_key, wait_for_publish)
    if (principal := call.principal) is not None and principal.job is not None:
        if job_id != principal.job.id:
            raise rights.forbidden(principal, "follow another job with this ticket")
        job, call = principal.job, structs.replace(call, acting_as=principal.issuer)
    try:
        name, origin = await _find_job(call, job)
    except NotFound as error:
        is_browser = event_source.follows_output(call.url_path, call.headers.raw)
        if is_browser and _is_unpublished(error, job):
            return event_source.empty_stream()
        raise
    call.context.histories.check_capacity(call.client_name, 1)
    target = MessageTarget(origin, None, name, job.idempotency_key or job_id)
    request = ReadSteps(name, origin, int(last_id), is_output=True)
    events = _events(call, target, request, wait_s or math.inf)
    return StreamingResponse(events, 200, event_source.HEADERS, event_source.MEDIA_TYPE)


async def resolve_ticket_job(call: Call, job: TicketJob) -> TicketJob:
    """Check that the caller may see a job's output, and return what its ticket names.

    That is the broker's id if the job exists, because a publisher's id can pass on to another job.
    """
    require_feature(call.view.cluster, Feature.STEPS, "a ticket for a job")
    try:
        _, origin = await _find_job(call, job)
    except NotFound as error:
        if _is_unpublished(error, job):
            return job
        raise
    if await find_job_batch(call.execution(), _target_of(job)) is not None:
        return job  # The right to see a final job comes from its job batch.
    key = job.idempotency_key or job.id
    return TicketJob(origin, None, job.subscription, None if key == origin else key)


async def _find_job(call: Call, job: TicketJob) -> tuple[str, str]:
    if call.principal is not None:
        authorize(call.principal, "follow", {}, call.broker.delivery)
    return await complete_search(partial(find_own_job, call, _target_of(job)))


def _target_of(job: TicketJob) -> MessageTarget:
    return MessageTarget(job.id, job.topic, job.subscription, job.idempotency_key)


def _is_unpublished(error: NotFound, job: TicketJob) -> bool:
    """Return True if the caller expects a job that was not found to be published later."""
    if (is_expected := job.wait_for_publish) is None:
        is_expected = job.id.startswith(OUTBOX_ID_PREFIX)
    return is_expected and error.code in UNPUBLISHED_CODES


async def _events(
    call: Call, target: MessageTarget, request: ReadSteps, wait_s: float
) -> AsyncIterator[bytes]:
    """Yield events until the job ends. After an error, the reader reconnects and learns its cause."""
    loop = asyncio.get_running_loop()
    deadline_s, ending = loop.time() + wait_s, asyncio.ensure_future(_await_end(call, target))
    try:
        with call.context.histories.counting(call.client_name, 1):
            yield event_source.RETRY_FIELD
            while True:
                has_ended, left_s = ending.done(), deadline_s - loop.time()
                if left_s <= 0:
                    return
                if (page := await _next_page(call, request, ending, left_s)) is None:
                    continue
                # A reader that has just begun has nothing to discard.
                entries = [one for one in page.entries if request.after or one.kind == "output"]
                yield b"".join(map(_event_of, entries)) or b":\n\n"
                request = ReadSteps(request.subscription, request.job_id, page.sequence, True)
                if has_ended and page.is_complete:
                    break
        if (state := ending.result()) is not None:
            data = orjson.dumps({"state": state})
            yield b"id: %s\nevent: end\ndata: %s\n\n" % (_END_ID.encode(), data)
    except SprawlError:
        return
    finally:
        _abandon(ending)


async def _next_page(
    call: Call, request: ReadSteps, ending: asyncio.Future[str | None], left_s: float
) -> Timeline | None:
    """Wait for output. Return None if the job ends first."""
    run = call.broker.operations.run
    if ending.done():
        return await run(request)
    fields, wait_s = (
        (request.subscription, request.job_id, request.after),
        min(left_s, _HEARTBEAT_S),
    )
    reading = asyncio.ensure_future(run(ReadSteps(*fields, is_output=True, wait_s=wait_s)))
    try:
        both: list[asyncio.Future[Any]] = [reading, ending]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        return reading.result() if reading.done() else None
    finally:
        _abandon(reading)


async def _await_end(call: Call, target: MessageTarget) -> str | None:
    """Return the job's final state, or None if the node stops first."""
    while not call.context.histories.is_draining:
        try:
            # A job that expires, or is skipped or purged, wakes no waiter.
            async with asyncio.timeout(_RECHECK_S):
                report = await wait_for_end(call, target, nullcontext())
        except TimeoutError:
            continue
        except Expired, NotFound:
            return "unknown"
        if report.status.state not in OPEN_STATES:
            return report.status.state
        if not call.context.histories.is_draining:
            # The subscription has no history.
            await asyncio.sleep(_POLL_S)
    return None


def _abandon(task: asyncio.Future[Any]) -> None:
    """Cancel a task, or keep its error out of the log."""
    if not task.cancel() and not task.cancelled():
        task.exception()


def _event_of(entry: Entry) -> bytes:
    if entry.kind == "discard":
        return b'id: %d\nevent: discard\ndata: {"ids":%s}\n\n' % (entry.sequence, entry.value)
    return b"id: %d\ndata: %s\n\n" % (entry.sequence, entry.value)
