"""Send signals to a job, and read its timeline and its output."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, Final, Literal

from msgspec import Raw, Struct, structs

from sprawl.client import bounds
from sprawl.client._record import JsonRecord
from sprawl.client._values import TextLike, encode_query, plain_text
from sprawl.client.admin_requests import decode_result
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_status import scope_of
from sprawl.client.job_timeline import SignalReceipt, TimelineEntry, TimelinePage
from sprawl.client.job_waiter import UNPUBLISHED_CODES
from sprawl.client.message import Receipt
from sprawl.client.replies import Replies
from sprawl.client.urls import id_of, path_segment
from sprawl.client.validation import encode_json
from sprawl.errors import BadAnswer, HandlerFailed, NotFound, invalid_parameter
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX, STEP_NAME_LENGTH_MAX

_JSON_HEADERS: Final = (("Content-Type", "application/json"),)
# The node ends each response after this time, so the usual timeouts detect a lost connection.
_STREAM_S: Final = 20
_PAUSE_S: Final = 0.25


class OutputEvent(JsonRecord, frozen=True):
    """An event of a job's output.

    Attributes:
        kind: ``output`` for one write, ``discard`` if a new attempt will write some again, and
            ``end`` for the last event.
        id: Increases with each event. It is None for ``end``.
        value: The decoded value of a write.
        discarded: The ids of the earlier events that a ``discard`` withdraws.
        state: The job's final state, for ``end``.
    """

    kind: Literal["output", "discard", "end"]
    id: int | None = None
    value: Any = None
    discarded: list[int] = []  # noqa: RUF012 - msgspec copies it
    state: str | None = None


class _JobTicket(Struct):
    path: str


def encode_signal(
    name: str, value: bytes, signal_id: TextLike | None, scope: dict[str, str]
) -> bytes:
    """Return the body of a signal's request, which is safe to repeat. ``value`` is already encoded."""
    signal_id = secrets.token_hex(16) if signal_id is None else id_of(signal_id)
    for noun, text, length_max in (
        ("name", name, STEP_NAME_LENGTH_MAX),
        ("id", signal_id, IDEMPOTENCY_KEY_BYTES_MAX),
    ):
        if not (isinstance(text, str) and 0 < len(text) <= length_max):
            raise invalid_parameter(
                f"a signal's {noun} must have 1 to {length_max} characters, not {text!r:.64}"
            )
    return encode_json(scope | {"name": plain_text(name), "value": Raw(value), "id": signal_id})


class JobSteps:
    """Sends the requests about one job's signals, timeline and output."""

    def __init__(
        self,
        caller: Caller,
        replies: Replies,
        job: Receipt | TextLike,
        subscription: str | None,
        topic: str | None,
    ) -> None:
        self._caller = caller
        self._replies = replies
        self._id = id_of(job)
        self._path = f"/v1/messages/{path_segment(self._id, 'job id')}"
        self._scope = scope_of(job, subscription, topic)

    async def signal(self, name: str, value: object, signal_id: TextLike | None) -> SignalReceipt:
        """Send a signal. See ``Client.signal``."""
        encoded = self._replies.encode_result(value, "signal")
        body = encode_signal(name, encoded, signal_id, self._scope)
        request = Request("POST", f"{self._path}:signal", _JSON_HEADERS, body, is_idempotent=True)
        receipt = decode_result(await self._caller.call_alone(request), SignalReceipt, "signal")
        # Only a retry of this call can have had a generated id.
        return structs.replace(receipt, duplicate=False) if signal_id is None else receipt

    async def timeline(self, *, has_values: bool) -> list[TimelineEntry]:
        """Return all entries. See ``Client.timeline``."""
        entries, after = list[TimelineEntry](), 0
        while True:
            query = self._scope | {"after": str(after), "values": str(has_values).lower()}
            target = f"{self._path}:timeline?{encode_query(query)}"
            page = await self._caller.call_json("GET", target, None, TimelinePage)
            entries += map(self._with_decoded_value, page.entries)
            if page.next_after is None:
                return entries
            after = page.next_after

    async def output(self, after: int, wait_for_publish: bool | None) -> AsyncIterator[OutputEvent]:
        """Yield the events after an id. See ``Client.output``."""
        if wait_for_publish is None:
            wait_for_publish = self._id.startswith(OUTBOX_ID_PREFIX)
        target = f"{self._path}:output?{encode_query(self._scope | {'wait_s': str(_STREAM_S)})}"
        stream = _EventStream(target, after)
        reading = asyncio.ensure_future(self._read(stream, wait_for_publish))
        reading.add_done_callback(lambda _: stream.events.shutdown())
        try:
            while True:
                name, event_id, data = await stream.events.get()
                if name == "end":
                    yield OutputEvent("end", state=data["state"])
                    return
                if name == "discard":
                    yield OutputEvent("discard", int(event_id), discarded=data["ids"])
                elif name == "message":
                    yield OutputEvent("output", int(event_id), self._decode(data))
        except asyncio.QueueShutDown:
            await reading
        finally:
            if not reading.cancel() and not reading.cancelled():
                reading.exception()

    async def output_url(self, ttl_s: int, wait_for_publish: bool | None) -> str:
        """Return a URL for a browser. See ``Client.output_url``."""
        job = self._scope | {"id": self._id, "wait_for_publish": wait_for_publish}
        body = {"job": job, "ttl_s": ttl_s}
        ticket = await self._caller.call_json("POST", "/v1/tickets", body, _JobTicket)
        return self._caller.pool.address.url + ticket.path

    async def _read(self, stream: _EventStream, wait_for_publish: bool) -> None:
        """Fill the stream's queue, which the limit of a job's output bounds, until the job ends."""
        retry = replace(self._caller.retry, tries_max=1_000_000, timeout_s=bounds.RECONNECT_S_MAX)
        while True:
            try:
                await self._caller.stream(stream.new_request, _STREAM_S, retry, lambda _: None)
            except NotFound as error:
                if not (wait_for_publish and error.code in UNPUBLISHED_CODES):
                    raise
            if stream.last_id == "end":
                return
            await asyncio.sleep(_PAUSE_S)

    def _with_decoded_value(self, entry: TimelineEntry) -> TimelineEntry:
        return structs.replace(entry, value=entry.value and self._decode(entry.value))

    def _decode(self, value: dict[str, Any]) -> Any:
        """Decode a value. A stored error is returned, so that it does not hide the other values."""
        try:
            return self._replies.decode(value)
        except HandlerFailed as error:
            return error


class _EventStream:
    """Parses the server-sent events of a job's output, across several responses."""

    def __init__(self, target: str, after: int) -> None:
        self.events: Final = asyncio.Queue[tuple[str, str, Any]]()
        self.last_id = str(after)
        self._target = target
        self._partial = b""

    def new_request(self) -> Request:
        """Return the request that continues after the last complete event."""
        self._partial = b""
        headers = (("Last-Event-ID", self.last_id),)
        return Request("GET", self._target, headers, on_chunk=self._receive)

    def _receive(self, chunk: bytes) -> None:
        *blocks, self._partial = (self._partial + chunk).split(b"\n\n")
        for block in blocks:
            try:
                fields = dict(line.partition(": ")[::2] for line in block.decode().split("\n"))
                if "data" in fields:
                    event = fields.get("event", "message"), fields["id"], json.loads(fields["data"])
                    self.events.put_nowait(event)
                    self.last_id = fields["id"]
            except (ValueError, KeyError) as error:
                raise BadAnswer(f"invalid event in a job's output: {error!r}") from error
