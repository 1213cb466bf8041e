"""The records of a history topic. ``docs/reference/job-history.md`` describes them."""

from typing import Annotated, Final, Literal

from msgspec import Meta, Raw, Struct

OUTCOME_HEADER: Final = "history-outcome"

OutcomeName = Literal["acknowledged", "failed", "expired", "dead", "cancelled"]


class HistoryRecord(Struct, frozen=True):
    """The value of a history record. Times are in RFC 3339, and ``result`` is empty if absent."""

    outcome: OutcomeName
    subscription: str
    message_id: str
    attempt: Annotated[int, Meta(ge=0, le=0xFFFF)]
    ended_at: str
    topic: str | None = None
    id: str | None = None
    key: str | None = None
    redriven: bool = False
    worker: str | None = None
    published_at: str | None = None
    started_at: str | None = None
    error: str | None = None
    result: Raw = Raw()
