"""The entries of a job's timeline, and the receipt of a signal."""

from typing import Any

from sprawl.client._record import JsonRecord


class TimelineEntry(JsonRecord, frozen=True):
    """An event in a job's life. Times are in RFC 3339 format.

    Attributes:
        sequence: Its position among the job's entries.
        kind: ``step``, ``cursor``, ``signal`` or ``wait``. A wait ends with a ``received`` or an
            ``elapsed`` entry of the same name.
        attempt: The attempt that has stored it. A signal has none.
        value: Its decoded value, if values were requested.
        signal: The signal that a wait expects, or has received.
        until: When a wait times out.
        job_batch: The id of the job batch that has a step's children.
        id: The id of a signal.
    """

    sequence: int
    kind: str
    name: str
    at: str
    attempt: int | None = None
    value: Any = None
    signal: str | None = None
    until: str | None = None
    job_batch: str | None = None
    id: str | None = None


class TimelinePage(JsonRecord, frozen=True):
    """Up to 1,000 entries, oldest first. ``next_after`` is None unless the job has more."""

    entries: list[TimelineEntry]
    next_after: int | None = None


class SignalReceipt(JsonRecord, frozen=True):
    """The result of sending a signal.

    Attributes:
        job_id: The broker's id of the job.
        duplicate: Whether the job already had a signal with the given id.
    """

    job_id: str
    duplicate: bool
