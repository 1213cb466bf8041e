"""Get the status of a job, and wait for its end or its result."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from sprawl.client._record import JsonRecord
from sprawl.client._values import TextLike, encode_query, plain_text
from sprawl.client.admin_requests import decode_result
from sprawl.client.caller import Caller
from sprawl.client.explain import Attempt
from sprawl.client.http import Request, Response
from sprawl.client.job_batches import JobBatchStatus
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_timeline import TimelinePage
from sprawl.client.job_waiter import UNPUBLISHED_CODES, JobWaiter, waiter_of
from sprawl.client.message import Receipt
from sprawl.client.retry import Retry
from sprawl.client.urls import id_of, path_segment
from sprawl.errors import (
    Conflict,
    HandlerFailed,
    NotAllowed,
    NotFound,
    SprawlError,
    Timeout,
    invalid_parameter,
)

# A timeout asks for the job's state, to explain itself. Thousands of waits can time out together.
_LOOKUPS_MAX: Final = 4
_LOOKUP_TIMEOUT_S: Final = 0.5
_POLL_S: Final = 10
_UNPUBLISHED_POLL_S: Final = 0.25
_NO_ACK_RECORD: Final = "its history has no record of its acknowledgement"
_UNPUBLISHED: Final = "it may not be published yet; check its transaction and the outbox relay"


class JobStatus(JsonRecord, frozen=True, kw_only=True):
    """The state of one job in one subscription. Times are in RFC 3339 format.

    Attributes:
        id: The broker's id of the job's message.
        publisher_id: The id that its publisher chose, if any.
        task: The name of its task, if it is one.
        subscription: None if no subscription reads the topic, or the caller may not see it.
        state: As in ``DeliveryExplanation``.
        reason: A description for people. Its wording may change.
        final: Whether the job will not run again without a redrive or a seek.
        has_history: Whether the subscription keeps a history.
        redacted: Whether the caller may not see the result, errors, workers and progress.
        attempts: Delivery attempts so far, if known.
        error: The error of the last failed attempt, unless the job was acknowledged.
        until: End of the lease or delay.
        leased_at: Start of the running attempt, if known.
        stopping: Whether the job was cancelled, and its handler is still running.
        progress: The last value that the running handler has reported.
        history: The attempts that have ended, oldest first.
        result: The result as it is stored. ``Client.result`` decodes and decrypts it.
        batch: For the id of a job batch, its progress. The other fields then describe its final job,
            whose ``topic`` is None until it is published.
        timeline: The first page of its steps, waits and signals, if it has any. ``wait`` omits it.
    """

    id: str
    publisher_id: str | None = None
    task: str | None = None
    topic: str | None
    key: str | None = None
    published: str
    subscription: str | None = None
    state: str
    reason: str
    final: bool
    has_history: bool = False
    redacted: bool = False
    attempts: int | None = None
    error: str | None = None
    until: str | None = None
    leased_at: str | None = None
    blocked_by: str | None = None
    dead_letter: str | None = None
    redriven: bool = False
    stopping: bool = False
    progress: Any = None
    progress_at: str | None = None
    history: list[Attempt] = []  # noqa: RUF012 - msgspec copies it
    result: dict[str, Any] | None = None
    batch: JobBatchStatus | None = None
    timeline: TimelinePage | None = None


class JobQuery:
    """Sends the requests about one job."""

    def __init__(
        self,
        caller: Caller,
        job: Receipt | TextLike,
        subscription: str | None,
        topic: str | None,
        wait_for_publish: bool | None = None,
    ) -> None:
        self._caller = caller
        self._id = id_of(job)
        self._path = f"/v1/messages/{path_segment(self._id, 'job id')}:status"
        self._scope = scope_of(job, subscription, topic)
        self._lacks_key = isinstance(job, Receipt) and job.idempotency_key is None
        is_from_outbox = self._id.startswith(OUTBOX_ID_PREFIX)
        self._awaits_publish = is_from_outbox if wait_for_publish is None else wait_for_publish
        self._last_error: SprawlError | None = None

    async def status(self) -> JobStatus:
        """Return the job's current status."""
        request = Request("GET", f"{self._path}?{encode_query(self._scope)}".removesuffix("?"))
        return decode_result(await self._caller.call_alone(request), JobStatus, "status")

    async def wait(self, timeout_s: float) -> JobStatus:
        """Wait for the job to end, and return its status. See ``Client.wait``."""
        found = await self._wait(timeout_s, "has not finished")
        if not (found.final or _is_job_batch(found)):
            raise _no_history_error(found)
        return found

    async def result(self, timeout_s: float, decode: Callable[[dict[str, Any]], Any]) -> Any:
        """Wait for the job to end, and return its decoded result. See ``Client.result``."""
        found = await self._wait(timeout_s, "has no result")
        return result_of(found, decode, lacks_key=self._lacks_key)

    async def _wait(self, timeout_s: float, complaint: str) -> JobStatus:
        if not timeout_s > 0:
            raise invalid_parameter(f"timeout_s must be greater than 0, not {timeout_s}")
        waiter = waiter_of(self._caller)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await self._await_end(waiter)
        detail = f"job {self._id} {complaint} after {timeout_s:g} s"
        members = {"id": self._id}
        if (last := await self._try_status(waiter)) is not None:
            if last.final and not _lacks_ack_record(last):
                return last
            detail += f": {_NO_ACK_RECORD if last.final else last.reason}"
            members = {"id": last.id, "state": last.state}
        if (error := self._last_error) is not None and error.code in UNPUBLISHED_CODES:
            if last is None:
                detail += f": {_UNPUBLISHED}"
        elif error is not None:
            detail += f"; the last failed request got {error.code}: {error.detail}"
        raise Timeout(detail, members=members) from error

    def _note_error(self, error: SprawlError) -> None:
        self._last_error = error

    async def _await_end(self, waiter: JobWaiter) -> JobStatus:
        try:
            job = {"id": self._id, **self._scope}
            status = await waiter.wait(job, self._note_error, self._awaits_publish)
        except NotFound as error:
            if error.code != "not_found":
                raise
        else:
            return decode_result(Response(200, {}, bytes(status)), JobStatus, "status")
        return await self._poll(waiter.retry)

    async def _poll(self, retry: Retry) -> JobStatus:
        """Wait on a connection of its own, because version 0.7.0 has no shared waits."""
        query = encode_query({**self._scope, "wait_s": str(_POLL_S)})
        request = Request("GET", f"{self._path}?{query}")
        timeout_s = _POLL_S + self._caller.answer_timeout_s
        while True:
            try:
                response = await self._caller.call_alone(
                    request, retry=retry, answer_timeout_s=timeout_s
                )
            except Conflict as error:
                if error.code != "search_limit_exceeded":
                    raise
                continue  # The next request continues the search.
            except NotFound as error:
                if not (self._awaits_publish and error.code in UNPUBLISHED_CODES):
                    raise
                self._note_error(error)
                await asyncio.sleep(_UNPUBLISHED_POLL_S)
                continue
            if not _can_wait(found := decode_result(response, JobStatus, "status")):
                return found

    async def _try_status(self, waiter: JobWaiter) -> JobStatus | None:
        if waiter.lookups_count >= _LOOKUPS_MAX:
            return None
        waiter.lookups_count += 1
        try:
            async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
                return await self.status()
        except TimeoutError, SprawlError:
            return None
        finally:
            waiter.lookups_count -= 1


def scope_of(
    job: Receipt | TextLike, subscription: str | None, topic: str | None
) -> dict[str, str]:
    """Return the parameters that select a job in a request, besides its id."""
    key = job.idempotency_key if isinstance(job, Receipt) else None
    given = {"subscription": subscription, "topic": topic, "idempotency_key": key}
    return {name: plain_text(one) for name, one in given.items() if one is not None}


def result_of(
    found: JobStatus, decode: Callable[[dict[str, Any]], Any], *, lacks_key: bool = False
) -> Any:
    """Return the decoded result in a job's last status, or raise the error of ``Client.result``."""
    if _is_job_batch(found) and found.state == "unknown":
        detail = f"job batch {found.id} has no result: {found.reason}"
        raise NotFound(detail, code="message_not_found")
    members = {"id": found.id, "state": found.state}
    is_held = found.batch is not None and found.batch.state == "held"
    if is_held or (found.final and found.state != "acknowledged"):
        detail = f"job {found.id} is {found.state}: {found.error or found.reason}"
        raise HandlerFailed(detail, members=members | {"error_message": found.error})
    if _is_job_batch(found):
        return None
    if found.result is None:
        raise _no_result_error(found, lacks_key=lacks_key)
    try:
        return decode(found.result)
    except HandlerFailed as error:
        raise HandlerFailed(error.detail, members={**error.members, **members}) from None


def _is_job_batch(found: JobStatus) -> bool:
    """Return whether a status describes a job batch without a final job."""
    return found.batch is not None and found.topic is None


def _can_wait(found: JobStatus) -> bool:
    """Return whether a later status can be the job's last one, and this one is not."""
    if found.batch is not None and found.topic is None:
        return not (found.final or found.state == "unknown" or found.batch.state == "held")
    if not found.has_history:
        return found.subscription is None and found.state == "waiting"
    return not found.final or (_lacks_ack_record(found) and not found.redacted)


def _lacks_ack_record(found: JobStatus) -> bool:
    """Return whether the record of the job's ack, which has its result, is yet to be stored or is lost."""
    has_record = any(one.outcome == "acknowledged" for one in found.history[-1:])
    return found.state == "acknowledged" and found.has_history and not has_record


def _no_history_error(found: JobStatus) -> Conflict:
    detail = f"the subscription of job {found.id} keeps no results; turn on its setting history"
    return Conflict(detail, code="subscription_conflict")


def _no_result_error(found: JobStatus, *, lacks_key: bool) -> SprawlError:
    if not found.has_history:
        return _no_history_error(found)
    if found.redacted:
        advice = (
            "this receipt has no idempotency key, so publish such jobs with an id"
            if lacks_key
            else "its publisher can pass the receipt or the idempotency key instead of this id"
        )
        return NotAllowed(
            f"the result of job {found.id} needs the right to consume its subscription; {advice}"
        )
    return Conflict(
        f"job {found.id} was acknowledged, but its worker stored no result; "
        "turn on the worker's store_results, or use wait",
        code="result_not_stored",
        members={"id": found.id, "state": found.state},
    )
