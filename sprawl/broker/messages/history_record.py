"""The records of a history topic. ``docs/reference/job-history.md`` describes them."""

from contextlib import suppress
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Raw, Struct

from sprawl.client.timestamps import milliseconds
from sprawl.util.decoding import prepared

OUTCOME_HEADER: Final = "history-outcome"
_TIME_MS_MAX: Final = ((1 << 63) - 1) // 1_000_000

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


def decode_history(value: bytes) -> HistoryRecord | None:
    """Decode the value of a history record, or return None if another message imitates one."""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        record = msgspec.json.decode(value, type=prepared(HistoryRecord))
        times = record.ended_at, record.published_at or record.ended_at
        if all(0 <= milliseconds(one) <= _TIME_MS_MAX for one in times):
            return record
    return None
