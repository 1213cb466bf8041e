"""Send one pull, and end its wait early if the consumer stops.

Closing the connection could strand the messages in a response. A long poll is instead repeated with
the same ``Pull-Id`` and no wait. That ends the first request, and both return what it has leased.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.http import Request, Response
from sprawl.client.lease import Lease
from sprawl.client.message import Wire
from sprawl.client.outputs import outputs_field
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer, SprawlError

_STOP_RETRY: Final = Retry(tries_max=1, timeout_s=2.0)
_STOP_PAUSES_S: Final = (0.1, 0.2, 0.5, 1.0, 2.0, 4.0)


class PulledMessage(Wire, frozen=True, kw_only=True):
    """A message in the response to a pull."""

    attempt: int
    ack_id: str
    job_id: str | None = None
    redelivered: bool = False
    confirm_start: bool = False
    reply_in_ack: bool = False


class Page(msgspec.Struct, frozen=True):
    """The response to a pull."""

    messages: list[PulledMessage]
    gaps: list[msgspec.Raw] = []
    # Set if the subscription has only one topic, which its messages then omit.
    topic: str = ""
    results: list[str] = []
    prefetched: bool = False
    # Set by the client if the response took so long that its leases may have expired.
    is_late: bool = False
    # Set by the client if an earlier attempt may have applied the acks.
    is_repeat: bool = False


_PAGE_DECODER: Final = msgspec.json.Decoder(Page)


class PullRequest:
    """One pull. ``template`` is its request without a body, and is idempotent if it has an id."""

    def __init__(self, caller: Caller, template: Request, retry: Retry, lease_s: float) -> None:
        self._caller = caller
        self._template = template
        self._retry = retry
        self._lease_s = lease_s
        self._response: asyncio.Future[None] | None = None
        self._repeats: asyncio.Task[list[Page]] | None = None
        self._has_ended = False

    async def send(
        self, count: int, wait_s: float, acked: Sequence[Lease], stop: asyncio.Future[None] | None
    ) -> Page:
        """Acknowledge the ``acked`` leases and lease up to ``count`` messages. ``stop`` ends the wait."""
        if stop is not None and stop.done():
            wait_s = 0
        elif stop is not None and wait_s:
            stop.add_done_callback(self._on_stop)
        began_s = time.monotonic()
        try:
            request = self._encode(count, wait_s, acked)
            if wait_s:
                response = await self._caller.long_poll(
                    request, wait_s, lambda: self._encode(count, 0, acked), self._retry
                )
            else:
                response = await self._caller.call_alone(request, retry=self._retry)
            page = self._decode(response)
            if self._response is not None and self._repeats is not None:
                self._response.set_result(None)
                for repeated in await self._repeats:
                    page = _merge(page, repeated)
        finally:
            self._has_ended = True
            if self._repeats is not None:
                self._repeats.cancel()
        is_late = time.monotonic() - began_s > self._lease_s / 2
        return msgspec.structs.replace(page, is_late=is_late, is_repeat=response.is_repeat)

    def _on_stop(self, stop: asyncio.Future[None]) -> None:
        if not self._has_ended:
            self._response = stop.get_loop().create_future()
            self._repeats = stop.get_loop().create_task(self._repeat(self._response))

    async def _repeat(self, response: asyncio.Future[None]) -> list[Page]:
        """Repeat the pull until it has a response, because a repeat can overtake it."""
        request, pages = self._encode(1, 0, ()), []
        for pause_s in _STOP_PAUSES_S:
            if response.done():
                break
            with suppress(SprawlError):  # The first request reports an outage.
                repeated = await self._caller.call_alone(request, retry=_STOP_RETRY)
                pages.append(self._decode(repeated))
            await asyncio.wait([response], timeout=pause_s)
        return pages

    def _encode(self, count: int, wait_s: float, acked: Sequence[Lease]) -> Request:
        # Pin the lease duration, in case the subscription's setting changes.
        fields: dict[str, object] = {"max": count, "wait_s": wait_s, "lease_s": self._lease_s}
        if acked:
            fields["ack_ids"] = [lease.ack_id for lease in acked]
            fields |= outputs_field([lease.output for lease in acked])
        return replace(self._template, body=msgspec.json.encode(fields))

    def _decode(self, response: Response) -> Page:
        try:
            return _PAGE_DECODER.decode(response.body)
        except msgspec.DecodeError as error:
            raise BadAnswer(f"invalid response from {self._template.target}: {error}") from error


def _merge(page: Page, repeated: Page) -> Page:
    """Add the messages that only a repeat has returned. It is an ordinary pull if nothing was leased."""
    known = {message.ack_id for message in page.messages}
    added = [message for message in repeated.messages if message.ack_id not in known]
    if not added:
        return page
    return msgspec.structs.replace(repeated, messages=page.messages + added, results=page.results)
