"""Bodies of the requests that explain or cancel a message."""

from typing import Annotated, Literal, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType

from sprawl.broker.engine import HiddenBy
from sprawl.broker.explain.message import ExpiryCause
from sprawl.broker.operations.requests import CancelResult, DeliveryState
from sprawl.edge.schemas.fields import Count, Time
from sprawl.limits import TOPIC_BYTES_MAX


class DeliveryExplanation(TypedDict):
    """The state of a message in one subscription. `until` is the end of its lease or delay."""

    subscription: str
    state: DeliveryState
    reason: str
    attempts: Count | None
    until: Time | None
    blocked_by: str | None
    dead_letter: str | None
    redriven: bool


class Explanation(TypedDict):
    """Where a message is stored, when it expires, and its state in the topic's subscriptions.

    `hidden_by` names the transaction that keeps consumers from reading it: its own, which is open or
    was aborted, or an earlier one in its partition that is still open.
    """

    id: str
    topic: str
    partition: Count
    offset: Count
    timestamp: Time
    tier: Literal["memory", "disk", "cloud"]
    hidden_by: HiddenBy | None
    leader: str | None
    replicas: list[str]
    isr: list[str]
    expires: Time | None
    expires_by: ExpiryCause | None
    schedule: str | None
    expects_reply: bool
    subscriptions: list[DeliveryExplanation]
    subscriptions_count: Count


class CancelRequest(Struct, forbid_unknown_fields=True):
    """The message's topic, and the subscription in which to cancel it instead of in all."""

    subscription: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | UnsetType = UNSET
    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)] | UnsetType = UNSET


class SubscriptionCancellation(TypedDict):
    """The result in one subscription. `leased` and `settled` mean that it was too late."""

    name: str
    result: CancelResult


class Cancellation(TypedDict):
    """`cancelled` is true if the message has subscriptions and was cancelled in all of them."""

    id: str
    cancelled: bool
    subscriptions: list[SubscriptionCancellation]
