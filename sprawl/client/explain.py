"""The result of ``Client.explain``."""

from typing import Any

from sprawl.client._record import JsonRecord
from sprawl.client._values import encode_query
from sprawl.client.caller import Caller
from sprawl.client.urls import path_segment


class Attempt(JsonRecord, frozen=True):
    """A record of a job's history. Times are in RFC 3339 format.

    Attributes:
        attempt: The attempt's number, which starts again at 1 after a redrive.
        outcome: ``acknowledged``, ``failed``, or ``expired`` for a lease that timed out. A job that
            ends otherwise has one more record, with ``dead`` or ``cancelled``.
    """

    attempt: int
    outcome: str
    ended: str
    started: str | None = None
    worker: str | None = None
    error: str | None = None
    redriven: bool = False


class DeliveryExplanation(JsonRecord, frozen=True):
    """The state of a message in one subscription.

    Attributes:
        state: ``waiting``, ``delayed``, ``blocked``, ``leased``, ``acknowledged``, ``skipped``,
            ``filtered``, ``cancelled``, ``replaced``, ``dead_lettered`` or ``unknown``.
        reason: A description for people. Its wording may change.
        attempts: Delivery attempts so far, if known.
        until: End of the lease or delay.
        blocked_by: Id of the earlier message with the same key.
        dead_letter: Id of the message's latest dead letter.
        redriven: Whether ``state`` describes a redriven copy.
        stopping: Whether the job was cancelled while it ran, and is still leased.
        progress: The last value that its handler has passed to ``progress``.
        progress_at: The time of that report.
        history: The attempts that have ended, if the subscription keeps a history.
        leased_at: Start of the running attempt, if known.
    """

    subscription: str
    state: str
    reason: str
    attempts: int | None = None
    until: str | None = None
    blocked_by: str | None = None
    dead_letter: str | None = None
    redriven: bool = False
    stopping: bool = False
    progress: Any = None
    progress_at: str | None = None
    history: list[Attempt] = []  # noqa: RUF012 - msgspec copies it
    leased_at: str | None = None


class Explanation(JsonRecord, frozen=True):
    """Where a message is stored, and its state in the subscriptions of its topic.

    Attributes:
        tier: The fastest tier that has it: ``memory``, ``disk`` or ``cloud``. It is ``removed`` if
            only a dead letter or the history is left.
        publisher_id: The id that its publisher chose, if any.
        task: The name of its task, if it is one.
        isr: The replicas that are in sync.
        expires: When it is removed, or None if it has neither a TTL nor an age limit.
        expires_by: ``ttl``, ``retention`` or ``acknowledgement``.
        subscriptions: The first 100 of ``subscriptions_count`` subscriptions, by name.
        schedule: The schedule that published the message, if any.
        expects_reply: Whether the message is a request, whose handler's result is sent back.
        hidden_by: Why consumers cannot read it: ``open_transaction``, ``aborted_transaction``, or
            ``earlier_transaction`` if it waits behind an open one. None if they can.
    """

    id: str
    topic: str
    partition: int
    offset: int
    timestamp: str
    tier: str
    leader: str | None
    replicas: list[str]
    isr: list[str]
    expires: str | None
    expires_by: str | None
    subscriptions: list[DeliveryExplanation]
    subscriptions_count: int
    schedule: str | None = None
    expects_reply: bool = False
    hidden_by: str | None = None
    publisher_id: str | None = None
    task: str | None = None


async def explain_message(
    caller: Caller, message_id: str, subscription: str | None, topic: str | None = None
) -> Explanation:
    """Request and decode the explanation of a message."""
    given = {"subscription": subscription, "topic": topic}
    query = encode_query({name: value for name, value in given.items() if value is not None})
    path = f"/v1/messages/{path_segment(message_id, 'message id')}:explain"
    return await caller.call_json("GET", f"{path}?{query}" if query else path, None, Explanation)
