"""Get the status of a job, and wait for its result."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from sprawl.client import bounds
from sprawl.client._record import JsonRecord
from sprawl.client._values import TextLike, encode_query, plain_text
from sprawl.client.admin_requests import decode_result
from sprawl.client.caller import Caller
from sprawl.client.explain import Attempt
from sprawl.client.http import Request
from sprawl.client.job_batches import JobBatchStatus
from sprawl.client.message import Receipt
from sprawl.client.urls import path_segment
from sprawl.errors import Conflict, HandlerFailed, InvalidRequest, NotAllowed, NotFound, Timeout

# A node also finds out only this often that a job was skipped or has expired.
_POLL_S: Final = 10


class JobStatus(JsonRecord, frozen=True, kw_only=True):
    """The state of one job in one subscription. Times are in RFC 3339 format.

    Attributes:
        id: The broker's id of the job's message.
        publisher_id: The id that its publisher chose, if any.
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
    """

    id: str
    publisher_id: str | None = None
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


class JobQuery:
    """Sends the status requests for one job."""

    def __init__(
        self, caller: Caller, job: Receipt | TextLike, subscription: str | None, topic: str | None
    ) -> None:
        self._caller = caller
        self._id = job.id if isinstance(job, Receipt) else str(plain_text(job))
        key = job.idempotency_key if isinstance(job, Receipt) else None
        given = {"subscription": subscription, "topic": topic, "idempotency_key": key}
        self._query = {name: value for name, value in given.items() if value is not None}

    async def status(self) -> JobStatus:
        """Return the job's current status."""
        return decode_result(await self._caller.call_alone(self._request(0)), JobStatus, "status")

    async def result(self, timeout_s: float, decode: Callable[[dict[str, Any]], Any]) -> Any:
        """Wait for the job to end, and return its decoded result. See ``Client.result``."""
        if not timeout_s > 0:
            detail = f"timeout_s must be greater than 0, not {timeout_s}"
            raise InvalidRequest(detail, code="invalid_parameter")
        caller, found = self._caller, None
        retry = replace(caller.retry, tries_max=1_000_000, timeout_s=bounds.RECONNECT_S_MAX)
        wait_s = math.ceil(min(timeout_s / 2, _POLL_S))
        try:
            async with asyncio.timeout(timeout_s):
                while found is None or not _has_result(found):
                    try:
                        response = await caller.call_alone(
                            self._request(wait_s),
                            retry=retry,
                            answer_timeout_s=wait_s + caller.answer_timeout_s,
                        )
                    except Conflict as error:
                        if error.code != "search_limit_exceeded":
                            raise
                        continue  # The next request continues the search.
                    found = decode_result(response, JobStatus, "status")
        except TimeoutError:
            raise _timeout_error(self._id, timeout_s, found) from None
        return None if found.result is None else decode(found.result)

    def _request(self, wait_s: int) -> Request:
        query = encode_query({**self._query, "wait_s": str(wait_s)})
        return Request("GET", f"/v1/messages/{path_segment(self._id, 'job id')}:status?{query}")


def _has_result(found: JobStatus) -> bool:
    """Return whether the job's result is known. Raise if it will never be."""
    if found.batch is not None and found.topic is None and found.state == "unknown":
        detail = f"job batch {found.id} has no result: {found.reason}"
        raise NotFound(detail, code="message_not_found")
    is_held = found.batch is not None and found.batch.state == "held"
    if is_held or (found.final and found.state != "acknowledged"):
        detail = f"job {found.id} is {found.state}: {found.error or found.reason}"
        members = {"id": found.id, "state": found.state, "error_message": found.error}
        raise HandlerFailed(detail, members=members)
    if found.batch is not None and found.topic is None:
        return found.final
    is_delivered = found.subscription is not None or found.state != "waiting"
    if is_delivered and not found.has_history:
        raise Conflict(
            f"the subscription of job {found.id} keeps no results; turn on its setting history",
            code="subscription_conflict",
        )
    if found.redacted and found.has_history:
        raise NotAllowed(
            f"the result of job {found.id} needs the right to consume its subscription; "
            "its publisher can pass the receipt or the idempotency key instead of this id"
        )
    return found.final and any(one.outcome == "acknowledged" for one in found.history[-1:])


def _timeout_error(job_id: str, timeout_s: float, last: JobStatus | None) -> Timeout:
    detail = f"job {job_id} has no result after {timeout_s:g} s"
    if last is None:
        return Timeout(detail, members={"id": job_id})
    cause = (
        "it was acknowledged, but its history has no record of that" if last.final else last.reason
    )
    return Timeout(f"{detail}: {cause}", members={"id": last.id, "state": last.state})
