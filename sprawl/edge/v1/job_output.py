"""Stream a job's output as server-sent events."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Annotated, Any, Final

import orjson
from starlette.responses import Response, StreamingResponse

from sprawl.broker.operation_table.job_access import MessageTarget
from sprawl.broker.operation_table.promotion import LOOKUP_ERRORS
from sprawl.broker.operations.requests.steps import Entry, ReadSteps, Timeline
from sprawl.common.api_types import Header
from sprawl.common.features import Feature, require_feature
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.v1.job_status import OPEN_STATES, wait_for_end
from sprawl.edge.v1.steps import PublisherKey, Subscription, Topic, find_own_job
from sprawl.errors import Expired, InvalidRequest, NotFound, SprawlError

_MEDIA_TYPE: Final = "text/event-stream"
_END_ID: Final = "end"
_HEARTBEAT_S: Final = 10
_RETRY_S: Final = 1
_RETRY_FIELD: Final = b"retry: %d\n\n" % (_RETRY_S * 1000)
_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}


@endpoint(
    "GET /v1/messages/{id}:output",
    permission="follow",
    responses={200: str, 204: None},
    response_types=(_MEDIA_TYPE,),
    errors=(*LOOKUP_ERRORS, "ambiguous_subscription", "invalid_header", "not_available"),
)
async def follow_output(
    call: Call,
    job_id: str,
    topic: Topic = None,
    subscription: Subscription = None,
    idempotency_key: PublisherKey = None,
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
    try:
        name, origin = await find_own_job(
            call, MessageTarget(job_id, topic, subscription, idempotency_key)
        )
    except SprawlError as error:
        if not error.retryable:
            raise
        # A browser reconnects after an empty stream, but not after an error.
        return Response(_RETRY_FIELD, media_type=_MEDIA_TYPE, headers=_HEADERS)
    call.context.histories.check_capacity(client := call.client_name, 1)
    target = MessageTarget(origin, None, name, idempotency_key or job_id)
    events = _events(call, client, target, ReadSteps(name, origin, int(last_id), is_output=True))
    return StreamingResponse(events, media_type=_MEDIA_TYPE, headers=_HEADERS)


async def _events(
    call: Call, client: str, target: MessageTarget, request: ReadSteps
) -> AsyncIterator[bytes]:
    """Yield events until the job ends. After an error, the reader reconnects and learns its cause."""
    yield _RETRY_FIELD
    ending = asyncio.ensure_future(_await_end(call, target))
    try:
        with call.context.histories.counting(client, 1):
            while True:
                has_ended = ending.done()
                if (page := await _next_page(call, request, ending)) is None:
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
        if not ending.cancel() and not ending.cancelled():
            ending.exception()


async def _next_page(
    call: Call, request: ReadSteps, ending: asyncio.Future[str | None]
) -> Timeline | None:
    """Wait for output. Return None if the job ends first."""
    run = call.broker.operations.run
    if ending.done():
        return await run(request)
    fields = request.subscription, request.job_id, request.after
    reading = asyncio.ensure_future(run(ReadSteps(*fields, is_output=True, wait_s=_HEARTBEAT_S)))
    try:
        both: list[asyncio.Future[Any]] = [reading, ending]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        return reading.result() if reading.done() else None
    finally:
        reading.cancel()


async def _await_end(call: Call, target: MessageTarget) -> str | None:
    """Return the job's final state, or None if the node stops first."""
    while not call.context.histories.is_draining:
        try:
            # A job that expires, or is skipped or purged, wakes no waiter.
            async with asyncio.timeout(3 * _HEARTBEAT_S):
                report = await wait_for_end(call, target, nullcontext())
        except TimeoutError:
            continue
        except Expired, NotFound:
            return "unknown"
        if report.status.state not in OPEN_STATES:
            return report.status.state
        # The subscription has no history.
        await asyncio.sleep(_RETRY_S)
    return None


def _event_of(entry: Entry) -> bytes:
    if entry.kind == "discard":
        return b'id: %d\nevent: discard\ndata: {"ids":%s}\n\n' % (entry.sequence, entry.value)
    return b"id: %d\ndata: %s\n\n" % (entry.sequence, entry.value)
