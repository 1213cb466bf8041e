"""Request and response bodies for dead letters, redrives and purges."""

from typing import Annotated, Literal, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType, field

from sprawl import limits
from sprawl.broker.dead_letters.redrive_ledger import Action, State
from sprawl.broker.effects.schemas import WithEffects
from sprawl.common.api_types import Count, Time, TopicName
from sprawl.edge.schemas.responses import Message

_Id = Annotated[str, Meta(max_length=64)]
_JobId = Annotated[str, Meta(max_length=limits.IDEMPOTENCY_KEY_BYTES_MAX)]
_Offset = Annotated[int, Meta(ge=0, le=limits.OFFSET_MAX)]
_Headers = Annotated[
    dict[str, Annotated[str, Meta(max_length=limits.RECORD_HEADERS_BYTES_MAX)]],
    Meta(max_length=limits.RECORD_HEADERS_COUNT_MAX),
]


class DeadLetterFilter(Struct, forbid_unknown_fields=True):
    """Conditions that all have to hold. `ids` are those of dead letters or of their jobs."""

    ids: Annotated[list[_JobId], Meta(max_length=limits.REDRIVE_IDS_MAX)] | UnsetType = UNSET
    topic: (
        Annotated[
            str,
            Meta(max_length=limits.TOPIC_BYTES_MAX),
            Meta(description="The topic of the message that failed."),
        ]
        | UnsetType
    ) = UNSET
    key: Annotated[str, Meta(max_length=limits.KEY_BYTES_MAX)] | UnsetType = UNSET
    cause: Literal["terminated", "max_attempts"] | UnsetType = UNSET
    headers: (
        Annotated[
            _Headers,
            Meta(
                description="Exact values of headers such as `dead-letter-reason`. Names ignore case."
            ),
        ]
        | UnsetType
    ) = UNSET


class DeadLetterRequest(Struct, forbid_unknown_fields=True):
    """The dead letters to handle, by default all. `rate` is per second. `id` makes a retry safe."""

    filter: DeadLetterFilter = field(default_factory=DeadLetterFilter)
    limit: Annotated[int, Meta(ge=1, le=(1 << 53) - 1)] | UnsetType = UNSET
    rate: Annotated[float, Meta(ge=0.01, le=1_000_000)] | UnsetType = UNSET
    id: _Id | UnsetType = UNSET


class DeadLetterJob(WithEffects):
    """A redrive or purge. It has `scanned` of `total` offsets and handled `messages` letters."""

    id: str
    action: Action
    state: State
    messages: Count
    scanned: Count
    total: Count
    filter: DeadLetterFilter
    limit: Count | None
    rate: float | None
    started: Time
    finished: Time | None
    error: str | None


class DeadLetterPage(TypedDict):
    """Dead letters that were neither redriven nor purged. Continue until `up_to_date`."""

    topic: TopicName
    messages: list[Message]
    cursor: str | None
    up_to_date: bool


class TopicPurge(Struct, forbid_unknown_fields=True):
    """`below` has one offset per partition, by default its end. `topic_id` is a precondition.

    `deleted` purges the deleted topics of this name instead, or only the one with `topic_id`. It is
    implied if no topic has the name and `below` is absent.
    """

    below: Annotated[list[_Offset], Meta(max_length=limits.PARTITIONS_MAX)] | UnsetType = UNSET
    topic_id: _Id | UnsetType = UNSET
    deleted: bool = False
