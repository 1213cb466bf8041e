"""Field types shared by several request and response schemas."""

from typing import Annotated, Any, Literal, TypedDict

from msgspec import Meta

from sprawl.limits import TOPIC_BYTES_MAX

Count = Annotated[int, Meta(ge=0)]
Seconds = Annotated[float, Meta(ge=0)]
Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
Binary = Annotated[str, Meta(extra_json_schema={"format": "binary"})]
JsonObject = dict[str, Any]
TopicName = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z0-9_~-]+(\.[A-Za-z0-9_~-]+)*$", min_length=1, max_length=TOPIC_BYTES_MAX
    ),
]


class HealthProblem(TypedDict):
    """A condition that needs an operator. `action` says what to do about it."""

    code: str
    severity: Literal["critical", "warning"]
    node_id: str | None
    detail: str
    action: str


class SlotHealth(TypedDict):
    """The number of slots in the cluster, and how many lack a replica or a leader."""

    total: Count
    under_replicated: Count
    leaderless: Count
