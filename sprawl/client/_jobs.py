"""The results of listing a subscription's messages and workers."""

from typing import Any

from sprawl.client._record import JsonRecord


class MessageSummary(JsonRecord, frozen=True):
    """A job of a subscription, without its payload.

    Attributes:
        state: ``waiting``, ``delayed``, ``blocked``, ``leased`` or ``dead_lettered``. A retry is
            ``delayed`` with at least one attempt. A finished job can also be ``acknowledged`` or
            ``cancelled``.
        job_id: The id of the job's original message. It differs from ``id`` for a redriven copy.
        publisher_id: The id that its publisher chose, if any.
        task: The name of its task, if it is one.
        ended: When it finished.
        reason: A description for people. Its wording may change.
        attempts: Delivery attempts so far.
        last_error: The reason for the last failed attempt.
        until: End of the lease or delay.
        blocked_by: Id of the earlier message with the same key.
        preview: The first 256 bytes of the payload, if it is text.
        payload_bytes: The size of the whole payload.
        stopping: Whether the job was cancelled while it ran, and is still leased.
        progress: The last value that its handler has passed to ``progress``.
        progress_at: The time of that report.
    """

    id: str
    topic: str
    partition: int
    offset: int
    state: str
    reason: str
    attempts: int
    timestamp: str | None = None
    key: str | None = None
    last_error: str | None = None
    until: str | None = None
    blocked_by: str | None = None
    leased_at: str | None = None
    preview: str | None = None
    payload_bytes: int | None = None
    stopping: bool = False
    progress: Any = None
    progress_at: str | None = None
    publisher_id: str | None = None
    ended: str | None = None
    job_id: str | None = None
    task: str | None = None


class MessagePage(JsonRecord, frozen=True):
    """One page of a listing. An empty page can still have a token."""

    messages: list[MessageSummary]
    next_page_token: str | None = None


class StateCounts(JsonRecord, frozen=True):
    """Unsettled messages by state.

    Attributes:
        retrying: The part of ``delayed`` that was nacked.
        exact: False if messages that have not been examined are counted as ``waiting``.
    """

    waiting: int
    delayed: int
    blocked: int
    leased: int
    dead_lettered: int
    retrying: int
    exact: bool


class Diagnosis(JsonRecord, frozen=True):
    """Why a subscription makes no progress or loses messages, and what to do about it."""

    code: str
    severity: str
    detail: str
    action: str


class WorkerLease(JsonRecord, frozen=True):
    """A message that a worker holds."""

    id: str
    attempts: int
    lease_expires_at: str | None
    leased_at: str | None = None


class WorkerSummary(JsonRecord, frozen=True):
    """A consumer of a subscription.

    Attributes:
        name: None for the leases whose worker is unknown after a failover.
        state: ``busy``, ``idle``, or ``absent`` if it was only seen recently.
        leased: Number of messages that it holds.
        messages: The oldest of those messages.
    """

    name: str | None
    address: str | None
    state: str
    last_seen: str | None
    leased: int
    messages: list[WorkerLease]


class WorkerList(JsonRecord, frozen=True):
    """A subscription's workers. ``complete`` is false if a partition leader did not respond."""

    workers: list[WorkerSummary]
    complete: bool
