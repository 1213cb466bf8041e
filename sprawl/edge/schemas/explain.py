"""Response bodies that explain where a message is."""

from typing import Literal, TypedDict

from sprawl.broker.explain.message import ExpiryCause
from sprawl.broker.operations.requests import DeliveryState
from sprawl.edge.schemas.fields import Count, Time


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
    """Where a message is stored, when it expires, and its state in the topic's subscriptions."""

    id: str
    topic: str
    partition: Count
    offset: Count
    timestamp: Time
    tier: Literal["memory", "disk", "cloud"]
    leader: str | None
    replicas: list[str]
    isr: list[str]
    expires: Time | None
    expires_by: ExpiryCause | None
    subscriptions: list[DeliveryExplanation]
    subscriptions_count: Count
