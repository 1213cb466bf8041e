"""The result of ``Client.cancel``."""

from sprawl.client._record import JsonRecord
from sprawl.client.admin_requests import with_dry_run
from sprawl.client.caller import Caller
from sprawl.client.effects import Result
from sprawl.client.urls import path_segment


class SubscriptionCancellation(JsonRecord, frozen=True):
    """The result in one subscription: ``cancelled``, or too late as ``leased`` or ``settled``.

    Attributes:
        stopping: The job is ``leased``. Its worker is asked to stop, and it is not retried.
    """

    name: str
    result: str
    stopping: bool = False


class Cancellation(Result, frozen=True):
    """The result of cancelling a message. It is true if ``cancelled`` is.

    Attributes:
        cancelled: At least one subscription reads the message, and it was not too late for any.
        stopping: A worker has the job, and is asked to stop. Its handler may still finish.
    """

    id: str
    cancelled: bool
    subscriptions: list[SubscriptionCancellation]
    stopping: bool = False

    def __bool__(self) -> bool:
        return self.cancelled


async def cancel_message(
    caller: Caller,
    message_id: str,
    subscription: str | None,
    topic: str | None = None,
    *,
    dry_run: bool = False,
) -> Cancellation:
    """Withdraw a message from one subscription, or with None from all."""
    target = f"/v1/messages/{path_segment(message_id, 'message id')}:cancel"
    given = {"subscription": subscription, "topic": topic}
    body = {name: value for name, value in given.items() if value is not None} or None
    return await caller.call_json("POST", with_dry_run(target, dry_run), body, Cancellation)
