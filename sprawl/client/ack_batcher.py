"""Batch a subscription's ack, nack, term and extend operations.

One request is in flight at a time, and operations queued meanwhile go into later requests. If a
retried request reports an ack id as ``stale``, the result is unknown: either the first attempt
settled the message or its lease expired.
"""

import asyncio
from typing import Final, NamedTuple

import msgspec

from sprawl.client import bounds
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.outputs import outputs_field
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer, Closed, SprawlError
from sprawl.limits import RESULT_BYTES_MAX

Effect = bool | None
"""Whether an operation took effect, or None if a lost response leaves this unknown."""

_Operation = tuple[str, tuple[tuple[str, object], ...]]
"""A verb and its fields. Equal operations share a request."""


class _Queued(NamedTuple):
    ack_id: str
    output: bytes | None
    future: asyncio.Future[Effect]


class _Result(msgspec.Struct, frozen=True):
    results: list[str]


_RESULT_DECODER: Final = msgspec.json.Decoder(_Result)


class AckBatcher:
    """Batches the acks, nacks and other lease operations of the subscription at URL ``path``."""

    def __init__(self, caller: Caller, path: str, retry: Retry) -> None:
        self._caller = caller
        self._path = path
        self._retry = retry
        self.headers: tuple[tuple[str, str], ...] = (("Content-Type", "application/json"),)
        self._queued: dict[_Operation, list[_Queued]] = {}
        self._send_task: asyncio.Task[None] | None = None
        # Requests that found a lease expired or revoked.
        self.stale_count = 0
        # A worker's operations also count after a lease has expired, until the next delivery.
        self.is_for_worker = False
        # The loop on which the subscription was opened.
        self.loop: asyncio.AbstractEventLoop | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether the subscription was opened on another event loop or in another process."""
        return self.loop is not None and self.loop is not asyncio.get_running_loop()

    def check_owner(self) -> None:
        """Raise ``Closed`` unless the running loop owns the subscription's leases."""
        if self.is_foreign:
            raise Closed(
                "the subscription was opened in another process or event loop; "
                "open a new one here with client.subscription()"
            )

    def say(
        self, verb: str, ack_id: str, output: bytes | None = None, /, **members: object
    ) -> asyncio.Future[Effect]:
        """Queue an ack, nack, term or extend (``verb``), with ``members`` as extra JSON fields.

        ``output`` is the handler's encoded result. The future's result is whether the operation
        took effect, or None if that is unknown.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Effect] = loop.create_future()
        operation = (verb, tuple(members.items()))
        self._queued.setdefault(operation, []).append(_Queued(ack_id, output, future))
        if self._send_task is None:
            self._send_task = loop.create_task(self._send(), name=f"acks for {self._path}")
        return future

    def pending_ack_ids(self) -> list[str]:
        """Return the ack ids of the operations that have no response yet."""
        return [one.ack_id for waiting in self._queued.values() for one in waiting]

    async def flush(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for all queued operations to complete."""
        if self._send_task is not None:
            await asyncio.wait([self._send_task], timeout=timeout_s)

    def close(self) -> None:
        """Fail pending operations with ``Closed``."""
        if self._send_task is not None:
            self._send_task.cancel()

    async def _send(self) -> None:
        try:
            while self._queued:
                operation, waiting = next(iter(self._queued.items()))
                sent = _first_request(waiting)
                results = await self._request(operation, sent)
                # Move any remainder to the back, so that other operations are not starved.
                del self._queued[operation]
                if len(waiting) > len(sent):
                    self._queued[operation] = waiting[len(sent) :]
                _set_results(sent, results)
        finally:
            self._send_task = None
            left, self._queued = self._queued, {}
            for waiting in left.values():
                closed = Closed("the subscription was closed before the response arrived")
                _set_results(waiting, [closed] * len(waiting))

    async def _request(
        self, operation: _Operation, sent: list[_Queued]
    ) -> list[Effect | SprawlError]:
        """Send one operation and return the result for each ack id."""
        verb, members = operation
        try:
            results, is_repeat = await self._post(verb, sent, dict(members))
        except SprawlError as error:
            return [error] * len(sent)
        if self.is_for_worker and "stale" in results:
            stale = [index for index, result in enumerate(results) if result == "stale"]
            try:
                late, _ = await self._post(verb, [sent[i] for i in stale], dict(members, late=True))
            except SprawlError as error:
                # "stale" would stop a handler whose lease the next extension may still restore.
                if verb == "extend":
                    return [result == "ok" or error for result in results]
            else:
                for index, result in zip(stale, late, strict=True):
                    results[index] = result
        # Extending never settles a message, so "stale" always means that the lease expired.
        is_unknown = is_repeat and verb != "extend"
        if not is_unknown and "stale" in results:
            self.stale_count += 1
        known = {"ok": True, "stale": None if is_unknown else False}
        rejected = BadAnswer(f"the node rejected an ack id as invalid for {self._path}")
        return [known.get(result, rejected) for result in results]

    async def _post(
        self, verb: str, sent: list[_Queued], members: dict[str, object]
    ) -> tuple[list[str], bool]:
        """Return the node's results, and whether an earlier attempt may have taken effect."""
        ack_ids, outputs = [one.ack_id for one in sent], [one.output for one in sent]
        body = msgspec.json.encode({"ack_ids": ack_ids, **outputs_field(outputs), **members})
        request = Request("POST", f"{self._path}:{verb}", self.headers, body, is_idempotent=True)
        try:
            response = await self._caller.call_alone(request, retry=self._retry)
        except SprawlError as error:
            if not (verb == "nack" and any(outputs) and error.status in {400, 413}):
                raise
            # Version 0.7.0 accepts no outputs in a nack, and the retry must not wait for the lease.
            plain = [one._replace(output=None) for one in sent]
            results, is_repeat = await self._post(verb, plain, members)
            return results, is_repeat or error.may_be_done
        try:
            results = _RESULT_DECODER.decode(response.body).results
        except msgspec.DecodeError as error:
            raise BadAnswer(f"invalid response to {verb}: {error}") from error
        if len(results) != len(ack_ids):
            raise BadAnswer(f"{len(results)} results for {len(ack_ids)} ack ids")
        return results, response.is_repeat


def _first_request(waiting: list[_Queued]) -> list[_Queued]:
    """Return the first operations, as many as fit in the body of one request."""
    sent, size = waiting[: bounds.ACK_IDS_MAX], 0
    for count, one in enumerate(sent):
        size += len(one.output or b"")
        if count and size > RESULT_BYTES_MAX:
            return sent[:count]
    return sent


def _set_results(waiting: list[_Queued], results: list[Effect | SprawlError]) -> None:
    for (_, _, future), result in zip(waiting, results, strict=True):
        if future.done():
            continue  # The caller cancelled its wait.
        if isinstance(result, SprawlError):
            future.set_exception(result)
        else:
            future.set_result(result)
