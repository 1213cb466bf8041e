"""Bodies of the requests that list, explain, cancel or retry messages."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import UNSET, Meta, UnsetType

from sprawl.broker.effects.schemas import WithEffects
from sprawl.broker.explain.message import ExpiryCause
from sprawl.broker.messages.history_record import OutcomeName
from sprawl.broker.operation_table.promotion import PromoteRequest
from sprawl.broker.operations.requests.subscriptions import (
    DeliveryState,
)
from sprawl.common.api_types import Count, Time
from sprawl.common.engine_types import HiddenBy
from sprawl.delivery.rpc.states import UnsettledState
from sprawl.edge.schemas.authorization import WithAuthorizedOperations
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX

FinishedState = Literal["acknowledged", "cancelled", "dead_lettered"]
ListedState = Literal[UnsettledState, "acknowledged", "cancelled", "all"]


class Attempt(TypedDict):
    """A record of a job's history. `dead` and `cancelled` follow the record of the last attempt."""

    attempt: Count
    outcome: OutcomeName
    redriven: bool
    worker: str | None
    started: Time | None
    ended: Time
    error: str | None


class DeliveryFields(TypedDict):
    """The state of a message in one subscription."""

    state: Annotated[
        DeliveryState,
        Meta(
            description="`skipped` means that the start position or a seek has passed it, or "
            "`drop_oldest` has dropped it. `unknown` means that a leader is unreachable, "
            "or that the cause is no longer stored."
        ),
    ]
    reason: str
    attempts: Annotated[
        Count | None,
        Meta(description="With a history, the count continues through redrives and seeks."),
    ]
    until: Annotated[
        Time | None,
        Meta(
            description="The end of its lease or delay, or its key's next turn under a rate limit."
        ),
    ]
    leased_at: Time | None
    blocked_by: Annotated[
        str | None,
        Meta(description="The earlier message with its key, unless that is in another partition."),
    ]
    dead_letter: Annotated[str | None, Meta(description="The id of its dead letter.")]
    redriven: Annotated[bool, Meta(description="Whether the state is that of a redriven copy.")]
    stopping: Annotated[
        bool, Meta(description="Whether the job was cancelled and is still leased.")
    ]
    progress: Annotated[Any, Meta(description="The last report of the running attempt's handler.")]
    progress_at: Time | None
    history: Annotated[list[Attempt], Meta(description="The last 100 records of the job.")]


class DeliveryExplanation(DeliveryFields):
    """A message in one subscription. `history` is empty unless the caller may read that."""

    subscription: str


class ListedDelivery(DeliveryExplanation, WithAuthorizedOperations):
    """A message in one subscription, with the operations that the caller's rights allow."""


class Explanation(TypedDict):
    """Where a message is stored, when it expires, and its state in the topic's subscriptions.

    `hidden_by` names the transaction that keeps consumers from reading it: its own, which is open or
    was aborted, or an earlier one in its partition that is still open. A message in the `tier` `removed`
    is known only from its dead letters, its redriven copies or its history.
    """

    id: str
    publisher_id: str | None
    task: str | None
    topic: str
    partition: Count
    offset: Count
    timestamp: Time
    tier: Literal["memory", "disk", "cloud", "removed"]
    hidden_by: HiddenBy | None
    leader: str | None
    replicas: list[str]
    isr: list[str]
    expires: Annotated[
        Time | None,
        Meta(description="When a TTL or an age limit removes it. A size limit can be earlier."),
    ]
    expires_by: Annotated[
        ExpiryCause | None,
        Meta(description="`acknowledgement` if only acknowledged retention applies."),
    ]
    schedule: Annotated[str | None, Meta(description="The value of the header `schedule-name`.")]
    expects_reply: Annotated[bool, Meta(description="Whether the message is a request.")]
    subscriptions: Annotated[
        list[ListedDelivery], Meta(description="The first 100 subscriptions of the topic.")
    ]
    subscriptions_count: Count


class CancelRequest(PromoteRequest):
    """The message's topic, and the subscription in which to cancel it instead of in all.

    The `idempotency_key` that a client has generated shows that the caller is the job's publisher.
    """

    idempotency_key: Annotated[str, Meta(max_length=IDEMPOTENCY_KEY_BYTES_MAX)] | UnsetType = UNSET


class SubscriptionCancellation(TypedDict):
    """The result in one subscription. `leased` and `settled` mean that it was too late to prevent a run.

    With `stopping`, the consumer is asked to stop, and the message is not delivered again.
    With `uncertain`, the message is cancelled, but a consumer may have leased it before a failure.
    """

    name: str
    result: Literal["cancelled", "leased", "settled"]
    stopping: NotRequired[bool]
    uncertain: NotRequired[bool]


class Cancellation(WithEffects):
    """`cancelled` is true if the message has subscriptions and was cancelled in all of them.

    `stopping` is true if a consumer has it in one of them, and is asked to stop.
    """

    id: str
    cancelled: bool
    stopping: bool
    subscriptions: list[SubscriptionCancellation]


class Retried(TypedDict):
    """The number of messages whose wait for a retry has ended."""

    retried: Count


class UnsettledMessage(TypedDict):
    """A job in a subscription's listing. `until` is the end of its lease or delay.

    `preview`, or `preview_base64` for binary data, has the first 256 bytes of the payload. A finished job
    comes from the history, and has `ended` instead. `job_id` is the id of the job's original message, so it
    differs from `id` only for a redriven copy.
    """

    id: str
    job_id: NotRequired[str]
    topic: str
    partition: Count
    offset: Count
    timestamp: Time
    key: str | None
    key_base64: NotRequired[str]
    preview: NotRequired[str]
    preview_base64: NotRequired[str]
    payload_bytes: NotRequired[Count]
    state: Literal[UnsettledState, FinishedState]
    reason: str
    attempts: Count
    last_error: str | None
    until: Time | None
    blocked_by: str | None
    leased_at: Time | None
    stopping: bool
    progress: Any
    progress_at: Time | None
    publisher_id: NotRequired[str | None]
    task: NotRequired[str | None]
    ended: NotRequired[Time]


class UnsettledMessagePage(TypedDict):
    """A page, which can be empty although it has a `next_page_token`.

    `complete` is false while the states of some messages are unknown after a restart or a seek.
    """

    messages: list[UnsettledMessage]
    next_page_token: str | None
    complete: bool
