"""Stream the messages of a subscription as server-sent events or NDJSON."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

import orjson
from starlette.responses import Response, StreamingResponse

from sprawl.delivery.rpc.messages import Form
from sprawl.delivery.subscriptions.consumer import STALLED, PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request.call import Call
from sprawl.edge.request.consumer_requests import open_consumer
from sprawl.edge.schemas import requests
from sprawl.edge.transport.interfaces import Body
from sprawl.errors import NotFound, Unavailable
from sprawl.limits import (
    HEARTBEAT_S,
)

_STREAMS: Final[dict[str, Form]] = {"text/event-stream": "sse", "application/x-ndjson": "ndjson"}
_GAPS: Final[dict[Form, bytes]] = {"sse": b"event: gap\ndata: %b\n\n", "ndjson": b'{"gap":%b}\n'}
_PROBLEMS: Final[dict[Form, bytes]] = {
    "sse": b"event: problem\ndata: %b\n\n",
    "ndjson": b'{"problem":%b}\n',
}
_HEARTBEATS: Final[dict[Form, bytes]] = {
    "sse": b": heartbeat\n\n",
    "ndjson": b'{"heartbeat":true}\n',
}


def stream_format(call: Call) -> Form | None:
    """Return the stream format that the Accept header requests, or None."""
    accept = call.headers.get("accept", "")
    return next((form for kind, form in _STREAMS.items() if kind in accept), None)


def stream_response(call: Call, form: Form, request: requests.Pull) -> Response:
    """Start a message stream. The limits in ``request`` cap its unacknowledged messages."""
    live, ask = open_consumer(call.broker.pulls, call.path["name"], request, form)
    kind = next(kind for kind, known in _STREAMS.items() if known == form)
    headers = {"Cache-Control": "no-store"}
    if call.method == "HEAD":
        # A HEAD request must not lease messages.
        return Response(headers=headers, media_type=kind)
    return StreamingResponse(
        _chunks_until_stalled(call, live, ask), headers=headers, media_type=kind
    )


async def _chunks_until_stalled(
    call: Call, live: LiveSubscription, ask: PullOptions
) -> AsyncIterator[bytes]:
    loop = asyncio.get_running_loop()

    def disconnect() -> None:
        if call.response_body is not None:
            call.response_body.prepare_end(_stalled_problem(ask.form))
        timeout.reschedule(loop.time())

    try:
        # With `on_full: disconnect`, a stalled consumer triggers this timeout.
        async with asyncio.timeout(None) as timeout:
            live.connections[ask.consumer] = disconnect
            async for chunk in _chunks(call, live, ask):
                yield chunk
    except TimeoutError:
        yield _stalled_problem(ask.form)
    finally:
        live.connections.pop(ask.consumer, None)


def _stalled_problem(form: Form) -> bytes:
    return _PROBLEMS[form] % orjson.dumps(Unavailable(STALLED, code="consumer_stalled").problem)


class _Outlet:
    """Writes messages to a stream as they arrive, without waking its task."""

    def __init__(self, body: Body, live: LiveSubscription, ask: PullOptions) -> None:
        self._body = body
        self._live = live
        self._ask = ask

    @property
    def is_open(self) -> bool:
        # A stalled consumer is removed from `connections` before its stream ends.
        return self._body.is_open and self._ask.consumer in self._live.connections

    def deliver(self, given: PulledBatch) -> None:
        self._body.write(_encode(given, self._ask.form))


def _encode(given: PulledBatch, form: Form) -> bytes:
    if not given.gaps:
        return given.data
    return b"".join(_GAPS[form] % orjson.dumps(gap) for gap in given.gaps) + given.data


async def _chunks(call: Call, live: LiveSubscription, ask: PullOptions) -> AsyncIterator[bytes]:
    pulls = call.broker.pulls
    outlet = None if call.response_body is None else _Outlet(call.response_body, live, ask)
    # Flush the headers, so that the client knows it is connected.
    yield _HEARTBEATS[ask.form]
    while not pulls.is_draining:
        try:
            given = await pulls.pull(live, ask, HEARTBEAT_S, outlet=outlet)
        except NotFound:
            return  # The subscription was deleted. The client gets 404 when it reconnects.
        except Unavailable:
            break  # The subscription was changed or has moved to another node.
        yield _encode(given, ask.form) if given else _HEARTBEATS[ask.form]
        if given:
            # The generator resumes only after the connection has accepted the chunk.
            pulls.confirm_sent(live, ask)
    if call.response_body is not None:
        call.response_body.mark_interrupted()
