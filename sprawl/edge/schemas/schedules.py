"""Request and response bodies of ``/v1/schedules``."""

from typing import Annotated, Any, NotRequired, TypedDict

from msgspec import UNSET, Meta, Struct, UnsetType

from sprawl import limits
from sprawl.broker.effects.schemas import WithEffects
from sprawl.common.api_types import Count, Time, TopicName
from sprawl.delivery.schedules.config import MissedPolicy

_Text = Annotated[str, Meta(max_length=limits.COLD_BODY_BYTES_MAX)]
_Headers = Annotated[dict[str, _Text], Meta(max_length=limits.RECORD_HEADERS_COUNT_MAX)]


class ScheduleRequest(Struct, forbid_unknown_fields=True):
    """A message for `topic`, with its value in `payload`, `json` or `base64`, and when to publish it.

    Set either `cron`, with an optional IANA `timezone`, or `every_s`. `missed` selects the
    occurrences to publish among those that are more than a minute late.
    """

    topic: Annotated[str, Meta(max_length=limits.TOPIC_BYTES_MAX)] | UnsetType = UNSET
    payload: _Text | UnsetType = UNSET
    json: Any = UNSET
    base64: _Text | UnsetType = UNSET
    key: _Text | UnsetType = UNSET
    headers: _Headers = {}
    cron: (
        Annotated[
            str,
            Meta(max_length=256),
            Meta(
                description="Five fields, or `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`."
            ),
        ]
        | UnsetType
    ) = UNSET
    timezone: (
        Annotated[str, Meta(max_length=64), Meta(description="The default is `UTC`.")] | UnsetType
    ) = UNSET
    every_s: (
        Annotated[
            int,
            Meta(ge=1, le=limits.TTL_S_MAX),
            Meta(description="An interval, counted from the request. It ignores time zones."),
        ]
        | UnsetType
    ) = UNSET
    missed: MissedPolicy = "latest"


class ScheduleSummary(TypedDict):
    """A schedule's times and progress. `error` says why the next occurrence is not published.

    `owner` names the credential whose rights it has, and is null if it was written without one.
    """

    name: str
    topic: TopicName
    owner: str | None
    cron: NotRequired[str]
    timezone: NotRequired[str]
    every_s: NotRequired[Count]
    missed: MissedPolicy
    paused: bool
    next_at: Time | None
    last_at: Time | None
    published: Count
    skipped: Count
    error: str | None


class Schedule(ScheduleSummary, WithEffects):
    """A schedule with its message."""

    payload: NotRequired[str]
    json: NotRequired[Any]
    base64: NotRequired[str]
    key: NotRequired[str]
    headers: dict[str, str]


class SchedulePage(TypedDict):
    """One page of schedules."""

    schedules: list[ScheduleSummary]
    next_page_token: str | None
