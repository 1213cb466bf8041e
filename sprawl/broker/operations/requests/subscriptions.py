"""Operations on the messages of a subscription."""

from typing import ClassVar, Literal

from msgspec import Struct

from sprawl.broker.operations.requests.base import Operation
from sprawl.features import Feature

DeliveryState = Literal[
    "waiting",
    "delayed",
    "blocked",
    "leased",
    "acknowledged",
    "cancelled",
    "skipped",
    "filtered",
    "dead_lettered",
    "unknown",
]

CancelResult = Literal["cancelled", "uncertain", "leased", "settled"]
"""A cancellation comes too late for a message that is ``leased`` or ``settled``. An ``uncertain`` one
is cancelled, but a consumer may have it. That result needs ``Feature.JOB_STATE``.
"""

PromoteResult = Literal["promoted", "waiting", "blocked", "leased", "settled"]
"""Either ``promoted``, or the state of a message that was not delayed."""


class DeliveryStatus(Struct, array_like=True, frozen=True):
    """The state of a message in one subscription. ``until_ns`` ends its lease or delay."""

    state: DeliveryState
    reason: str
    attempts: int | None = None
    until_ns: int | None = None
    blocked_by: str | None = None
    dead_letter: str | None = None
    redriven: bool = False


class TopicBacklog(Struct, array_like=True, frozen=True):
    """A subscription's unsettled messages in one topic. A time is 0 if there is none.

    ``spans`` has, by partition, the number of offsets from the first unsettled message on.
    """

    messages: int
    spans: dict[int, int]
    oldest_ns: int
    last_due_ns: int
    has_all_due_times: bool


class ExplainDelivery(Operation[DeliveryStatus], tag=8, frozen=True):
    """Explain what a subscription has done with a message."""

    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str


class DescribeBacklog(Operation[TopicBacklog], tag=42, frozen=True):
    """Describe a subscription's backlog in one topic."""

    feature: ClassVar[Feature] = Feature.TOPIC_BACKLOGS
    is_delivery: ClassVar[bool] = True
    subscription: str
    topic_id: int


class CancelDelivery(Operation[CancelResult], tag=12, frozen=True):
    """Cancel a message in one subscription."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str


class PromoteDelivery(Operation[PromoteResult], tag=41, frozen=True):
    """Make a delayed or retrying message due now in one subscription."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str
