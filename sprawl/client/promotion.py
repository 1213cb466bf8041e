"""Make a delayed or retrying message due now."""

from sprawl.client._record import JsonRecord
from sprawl.client.caller import Caller
from sprawl.client.urls import path_segment


class SubscriptionPromotion(JsonRecord, frozen=True):
    """The result in one subscription: ``promoted``, or the state that left nothing to do."""

    name: str
    result: str


class Promotion(JsonRecord, frozen=True):
    """The result of promoting a message. It is true if any subscription has ended a delay."""

    id: str
    promoted: bool
    subscriptions: list[SubscriptionPromotion]

    def __bool__(self) -> bool:
        return self.promoted


async def promote_message(
    caller: Caller, message_id: str, subscription: str | None, topic: str | None
) -> Promotion:
    """End a message's delay in one subscription, or with None in all."""
    target = f"/v1/messages/{path_segment(message_id, 'message id')}:promote"
    given = {"subscription": subscription, "topic": topic}
    body = {name: value for name, value in given.items() if value is not None} or None
    return await caller.call_json("POST", target, body, Promotion)
