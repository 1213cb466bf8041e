"""The records of a history topic. ``docs/reference/jobs.md#history`` describes them."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Raw, Struct

from sprawl.client.timestamps import milliseconds

OUTCOME_HEADER: Final = "history-outcome"
HISTORY_TASK_HEADER: Final = "history-task"
# The error type in the ack of a job that its consumer has published again.
_RETRY_ERROR: Final = "Retry"
_TIME_MS_MAX: Final = ((1 << 63) - 1) // 1_000_000

OutcomeName = Literal["acknowledged", "failed", "expired", "dead", "cancelled"]


class HandlerError(Struct, frozen=True):
    """The error in a handler's output."""

    type: str
    message: str

    def __str__(self) -> str:
        return f"{self.type}: {self.message}" if self.message else self.type


class _Output(Struct):
    error: HandlerError | None = None


class HistoryRecord(Struct, frozen=True, gc=False):
    """The value of a history record. Times are in RFC 3339, and ``result`` is empty if absent."""

    outcome: OutcomeName
    subscription: str
    message_id: str
    attempt: Annotated[int, Meta(ge=0, le=0xFFFF)]
    ended_at: str
    topic: str | None = None
    id: str | None = None
    task: str | None = None
    key: str | None = None
    redriven: bool = False
    worker: str | None = None
    published_at: str | None = None
    started_at: str | None = None
    error: str | None = None
    result: Raw = Raw()

    @property
    def is_continued(self) -> bool:
        """Whether the consumer has published the job again, under the same id."""
        error = error_of(self.result) if self.outcome == "acknowledged" else None
        return error is not None and error.type == _RETRY_ERROR

    @property
    def has_valid_times(self) -> bool:
        """False for some of the messages that imitate a record. A search omits those itself."""
        try:
            times = map(milliseconds, (self.ended_at, self.published_at or self.ended_at))
            return all(0 <= one <= _TIME_MS_MAX for one in times)
        except ValueError:
            return False


_decode_record: Final = msgspec.json.Decoder(HistoryRecord).decode
_decode_output: Final = msgspec.json.Decoder(_Output).decode


def decode_history(value: bytes) -> HistoryRecord | None:
    """Decode the value of a history record, or return None if another message imitates one."""
    try:
        return _decode_record(value)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None


def error_of(output: bytes | Raw) -> HandlerError | None:
    """Return the error in a handler's output, if it has that form."""
    try:
        return _decode_output(output).error if len(output) else None
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
