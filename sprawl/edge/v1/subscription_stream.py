"""Stream the messages of a subscription as server-sent events or NDJSON."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

import orjson
from starlette.responses import Response, StreamingResponse

from sprawl._hot.interfaces import Body
from sprawl.broker.subscriptions.pull import pull_bytes_max
from sprawl.delivery.rpc.messages import Form
from sprawl.delivery.subscriptions.consumer import (
    STALLED_CONSUMER_MESSAGE,
    PulledBatch,
    PullOptions,
)
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.edge.request.call import Call
from sprawl.edge.request.consumer_requests import identify_worker
from sprawl.errors import NotFound, Unavailable
from sprawl.limits import (
    HEARTBEAT_S,
)

_FORMAT_BY_MEDIA_TYPE: Final[dict[str, Form]] = {
    "text/event-stream": "sse",
    "application/x-ndjson": "ndjson",
}
_GAP_TEMPLATES: Final[dict[Form, bytes]] = {
    "sse": b"event: gap\ndata: %b\n\n",
    "ndjson": b'{"gap":%b}\n',
}
_ERROR_TEMPLATES: Final[dict[Form, bytes]] = {
    "sse": b"event: problem\ndata: %b\n\n",
    "ndjson": b'{"problem":%b}\n',
}
_HEARTBEAT_BY_FORMAT: Final[dict[Form, bytes]] = {
    "sse": b": heartbeat\n\n",
    "ndjson": b'{"heartbeat":true}\n',
}


def stream_format(call: Call) -> Form | None:
    """Return the stream format that the Accept header requests, or None."""
    accept = call.headers.get("accept", "")
    return next((form for kind, form in _FORMAT_BY_MEDIA_TYPE.items() if kind in accept), None)


def stream_response(
    call: Call, form: Form, messages_max: int, bytes_max: int, lease_s: float | None
) -> Response:
    """Start a message stream. The limits cap its unacknowledged messages."""
    live, pull_options = call.broker.consumers.pulls.open(
        call.path["name"],
        form,
        identify_worker(call.headers.raw, call.peer),
        messages_max=messages_max,
        bytes_max=pull_bytes_max(bytes_max, call.principal),
        lease_s=lease_s,
        is_stream=True,
    )
    kind = next(kind for kind, known in _FORMAT_BY_MEDIA_TYPE.items() if known == form)
    headers = {"Cache-Control": "no-store"}
    if call.method == "HEAD":
        # A HEAD request must not lease messages.
        return Response(headers=headers, media_type=kind)
    return StreamingResponse(
        _chunks_until_stalled(call, live, pull_options), headers=headers, media_type=kind
    )


async def _chunks_until_stalled(
    call: Call, live: LiveSubscription, pull_options: PullOptions
) -> AsyncIterator[bytes]:
    loop = asyncio.get_running_loop()

    def disconnect() -> None:
        call.response_body.prepare_end(_stalled_problem(pull_options.form))
        timeout.reschedule(loop.time())

    try:
        # With `on_full: disconnect`, a stalled consumer triggers this timeout.
        async with asyncio.timeout(None) as timeout:
            live.connections[pull_options.consumer] = disconnect
            async for chunk in _stream_chunks(call, live, pull_options):
                yield chunk
    except TimeoutError:
        yield _stalled_problem(pull_options.form)
    finally:
        live.connections.pop(pull_options.consumer, None)


def _stalled_problem(form: Form) -> bytes:
    return _ERROR_TEMPLATES[form] % orjson.dumps(
        Unavailable(STALLED_CONSUMER_MESSAGE, code="consumer_stalled").problem
    )


class _StreamWriter:
    """Writes messages to a stream as they arrive, without waking its task."""

    def __init__(self, body: Body, live: LiveSubscription, pull_options: PullOptions) -> None:
        self._body = body
        self._live = live
        self._pull_options = pull_options

    @property
    def is_open(self) -> bool:
        # A stalled consumer is removed from `connections` before its stream ends.
        return self._body.is_open and self._pull_options.consumer in self._live.connections

    def deliver(self, given: PulledBatch) -> None:
        self._body.write(_encode(given, self._pull_options.form))


def _encode(given: PulledBatch, form: Form) -> bytes:
    if not given.gaps:
        return given.data
    return b"".join(_GAP_TEMPLATES[form] % orjson.dumps(gap) for gap in given.gaps) + given.data


async def _stream_chunks(
    call: Call, live: LiveSubscription, pull_options: PullOptions
) -> AsyncIterator[bytes]:
    pulls = call.broker.consumers.pulls
    outlet = _StreamWriter(call.response_body, live, pull_options)
    # Flush the headers, so that the client knows it is connected.
    yield _HEARTBEAT_BY_FORMAT[pull_options.form]
    while not pulls.is_draining:
        try:
            given = await pulls.pull(live, pull_options, HEARTBEAT_S, outlet=outlet)
        except NotFound:
            return  # The subscription was deleted. The client gets 404 when it reconnects.
        except Unavailable:
            break  # The subscription was changed or has moved to another node.
        yield (
            _encode(given, pull_options.form) if given else _HEARTBEAT_BY_FORMAT[pull_options.form]
        )
        if given:
            # The generator resumes only after the connection has accepted the chunk.
            pulls.confirm_sent(live, pull_options)
    call.response_body.mark_interrupted()
