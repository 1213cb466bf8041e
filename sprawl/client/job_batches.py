"""Job batches: sets of jobs that a final job follows. Every request is retried on failure."""

import builtins
import math
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import datetime
from typing import Final, Literal

import msgspec

from sprawl import limits
from sprawl.client._record import JsonRecord
from sprawl.client._values import TextLike, topic_name
from sprawl.client.admin_requests import decode_result, delete_resource, list_pages, with_dry_run
from sprawl.client.caller import Caller
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.effects import Effect
from sprawl.client.http import Request
from sprawl.client.publisher import MessageEncoder, Publisher
from sprawl.client.tracing import Tracing
from sprawl.client.transaction import encode_message
from sprawl.client.urls import path_segment
from sprawl.client.validation import encode_json
from sprawl.errors import Timeout, TooLarge

OnFailure = Literal["hold", "continue", "cancel"]
"""What a dead or lost member does: hold the final job, count as finished, or cancel the others."""

_ADVANCING_STATES: Final = frozenset({"running", "publishing", "cancelling"})
_POLL_S_MAX: Final = 20


class Job(msgspec.Struct, frozen=True, gc=False):
    """A member or the final job of a job batch.

    The fields are the arguments of ``Client.publish``, except that header values must be UTF-8.
    A handler gets a ``LeasedMessage``, not this class.
    """

    topic: str
    data: bytes | str | None = None
    json: object = msgspec.UNSET
    key: bytes | TextLike | None = None
    headers: Mapping[str, TextLike | bytes] | None = None
    content_type: str | None = None
    ttl_s: WholeSeconds | None = None
    delay_s: Seconds | None = None
    at: datetime | str | None = None
    partition: int | None = None


class JobBatch(msgspec.Struct, frozen=True):
    """A job batch that is a member of another one.

    Attributes:
        jobs: Its members.
        then: Its final job, which the enclosing job batch waits for and whose subscription runs it.
        subscription: The subscription that runs its members. The default is the enclosing one's.
        on_failure: See ``Client.submit_batch``. It is not inherited.
        id: A name that is unique in the submission. Its full id is ``OUTERMOST~NAME``.
    """

    jobs: "Sequence[Job | JobBatch]"
    then: Job | None = None
    subscription: str | None = None
    on_failure: OnFailure = "hold"
    id: str | None = None


class MemberCounts(JsonRecord, frozen=True):
    """The members of a job batch by state.

    Attributes:
        pending: Without a final outcome yet.
        dead: Became dead letters.
        lost: Were removed or skipped without an outcome, for example because they expired.
        purged: Were dead, and their dead letters were purged.
    """

    total: int
    pending: int
    succeeded: int
    dead: int
    lost: int
    purged: int
    cancelled: int


class FailedMember(JsonRecord, frozen=True):
    """A ``dead`` or ``lost`` member. ``index`` is its place among the jobs of the job batch ``batch``."""

    batch: str
    index: int
    state: str
    job_id: str | None


class JobBatchSummary(JsonRecord, frozen=True):
    """The progress of a job batch.

    Attributes:
        state: ``running``, ``held``, ``publishing``, ``completed``, ``cancelling`` or ``cancelled``.
        counts: Its own members, where a nested job batch is one.
        total_counts: Also the members of its nested job batches.
        final_job_id: The message id of its final job, once that is published.
        error: Why its final job cannot be published, or its members cannot be cancelled.
    """

    id: str
    state: str
    subscription: str
    on_failure: str
    owner: str | None
    created_at: str
    ended_at: str | None
    counts: MemberCounts
    total_counts: MemberCounts
    final_job_id: str | None
    error: str | None


class JobBatchStatus(JobBatchSummary, frozen=True):
    """The progress of a job batch, with up to 100 failed members and directly nested job batches.

    Attributes:
        reason: What it is waiting for.
        effects: What a cancellation did, or would do.
    """

    reason: str
    failures: list[FailedMember]
    batches: list[JobBatchSummary]
    effects: list[Effect] = msgspec.field(default_factory=list)


class _Page(msgspec.Struct, frozen=True):
    job_batches: list[JobBatchSummary]
    next_page_token: str | None = None


class _Encoder:
    """Encodes one submission, and rejects it as soon as it exceeds a limit."""

    def __init__(self, messages: MessageEncoder, tracing: Tracing) -> None:
        self._messages = messages
        self._spans = tracing.spans
        self._members_count = 0
        self._size = 0

    def encode_batch(self, batch: JobBatch, depth: int = 1) -> bytes:
        if depth > limits.JOB_BATCH_DEPTH_MAX:
            raise TooLarge(f"job batches nest at most {limits.JOB_BATCH_DEPTH_MAX} levels deep")
        members = []
        for member in batch.jobs:
            self._members_count += 1
            if isinstance(member, JobBatch):
                members.append(self.encode_batch(member, depth + 1))
            else:
                members.append(self._encode_job(member))
            if self._members_count > limits.JOB_BATCH_MEMBERS_MAX:
                raise TooLarge(
                    f"a job batch has at most {limits.JOB_BATCH_MEMBERS_MAX} members, including "
                    "those of its nested job batches; nothing was sent"
                )
        fields = {
            "id": batch.id,
            "subscription": batch.subscription,
            "on_failure": batch.on_failure,
        }
        then = b"null" if batch.then is None else self._encode_job(batch.then)
        return b'%b,"then":%b,"jobs":[%b]}' % (encode_json(fields)[:-1], then, b",".join(members))

    def _encode_job(self, job: Job) -> bytes:
        if not isinstance(job, Job):
            raise TypeError(f"expected a Job, not {type(job).__name__}; pass Job(topic, data)")
        topic, headers = topic_name(job.topic), job.headers
        if self._spans is not None:
            headers = self._spans.create(topic, headers, None)
        message = self._messages.prepare(
            job.data, job.json, job.key, headers, job.content_type, job.ttl_s, job.delay_s, job.at,
            None, False,
        )  # fmt: skip
        encoded = encode_message(topic, job.partition, message)
        self._size += len(encoded)
        _check_size(self._size)
        return encoded


async def submit_batch(
    publisher: Publisher, tracing: Tracing, batch_id: str, batch: JobBatch
) -> JobBatchStatus:
    """Store a job batch with all of its members, or nothing."""
    body = encode_submission(publisher, tracing, batch)
    return await send_submission(publisher.caller, batch_id, body)


def encode_submission(messages: MessageEncoder, tracing: Tracing, batch: JobBatch) -> bytes:
    """Validate a job batch, and return the body of its request."""
    body = _Encoder(messages, tracing).encode_batch(batch)
    _check_size(len(body))
    return body


async def send_submission(caller: Caller, batch_id: str, body: bytes) -> JobBatchStatus:
    """Submit an encoded job batch."""
    request = Request("PUT", _path(batch_id), (("Content-Type", "application/json"),), body)
    return decode_result(await caller.call_alone(request), JobBatchStatus, "job batch")


class JobBatches:
    """The job batches that were submitted, returned by ``Client.job_batches``."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def get(self, batch_id: str) -> JobBatchStatus:
        """Return the progress of a job batch.

        Args:
            batch_id: Its id, or ``OUTERMOST~NAME`` for a nested one.

        Returns:
            Its state and counts.

        Raises:
            NotFound: It does not exist, or ended more than a day ago.
        """
        return await self._caller.call_json("GET", _path(batch_id), None, JobBatchStatus)

    async def wait(self, batch_id: str, *, timeout_s: Seconds = 60) -> JobBatchStatus:
        """Wait until a job batch is completed, cancelled, or held by a failed member.

        Args:
            batch_id: Its id.
            timeout_s: The longest wait.

        Returns:
            Its state and counts. Its final job may not have run yet.

        Raises:
            Timeout: It is still running.
            NotFound: It does not exist.
        """
        path, limit_s = _path(batch_id), to_seconds(timeout_s)
        deadline_s = time.monotonic() + limit_s
        while True:
            wait_s = math.ceil(max(0, min(_POLL_S_MAX, deadline_s - time.monotonic())))
            request = Request("GET", f"{path}?wait_s={wait_s}")
            response = await self._caller.long_poll(
                request, wait_s, lambda: Request("GET", path), self._caller.retry
            )
            status = decode_result(response, JobBatchStatus, "job batch")
            if status.state not in _ADVANCING_STATES:
                return status
            if time.monotonic() >= deadline_s:
                raise Timeout(
                    f"job batch {batch_id} has not ended in {limit_s:g} s: {status.reason}"
                )

    async def list(
        self, prefix: str = "", *, state: str | None = None
    ) -> AsyncIterator[JobBatchSummary]:
        """List job batches, without the nested ones, fetching pages as needed.

        Args:
            prefix: Include only ids that start with this.
            state: Include only job batches in this state, such as ``held``.

        Yields:
            Job batches in id order.
        """
        call, query = self._caller.call_alone, {"prefix": prefix or None, "state": state}
        async for page in list_pages(call, "/v1/job-batches", query, _Page, "job batch"):
            for batch in page.job_batches:
                yield batch

    async def cancel(self, batch_id: str, *, dry_run: bool = False) -> JobBatchStatus:
        """Cancel the pending members of a job batch, and its final job.

        Args:
            batch_id: Its id.
            dry_run: Change nothing, and only report the effects.

        Returns:
            Its progress. The state is ``completed`` if it was too late, and ``cancelling`` until
            its running members have stopped.

        Raises:
            NotFound: It does not exist.
        """
        return await self._post(with_dry_run(f"{_path(batch_id)}:cancel", dry_run))

    async def resume(self, batch_id: str) -> JobBatchStatus:
        """Make a job batch, and those nested in it, continue despite dead and lost members.

        Args:
            batch_id: Its id.

        Returns:
            Its progress.

        Raises:
            NotFound: It does not exist.
        """
        return await self._post(f"{_path(batch_id)}:resume")

    async def delete(self, batch_id: str, *, dry_run: bool = False) -> builtins.list[Effect] | None:
        """Delete the status of a job batch that has ended, so that its id can be used again.

        Args:
            batch_id: Its id.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The effects, or None if the first response was lost.

        Raises:
            NotFound: It does not exist.
            Conflict: It has not ended, or is nested.
        """
        return await delete_resource(self._caller.call_alone, _path(batch_id), dry_run)

    async def _post(self, target: str) -> JobBatchStatus:
        response = await self._caller.call_alone(Request("POST", target, is_idempotent=True))
        return decode_result(response, JobBatchStatus, "job batch")


def _check_size(size: int) -> None:
    # A node may close the connection on a larger body, which would leave the outcome unknown.
    if size > limits.BODY_BYTES_MAX:
        raise TooLarge(
            f"a job batch has at most {limits.BODY_BYTES_MAX} bytes of JSON; nothing was sent"
        )


def _path(batch_id: str) -> str:
    return f"/v1/job-batches/{path_segment(batch_id, 'job batch id')}"
