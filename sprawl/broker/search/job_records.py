"""The stored records of a job, as a search returns them. Their field order is wire format."""

from typing import Any, Literal

from msgspec import Struct


class JobRecord(Struct, frozen=True, array_like=True, gc=False):
    """A stored record, and the job that it belongs to. ``native/core/src/jobs/record.rs`` builds it.

    Any publisher to a dead-letter topic can imitate a copy, so what a copy says is only a claim.

    Attributes:
        kind: A ``copy`` is a dead letter or a redriven copy.
        origin: The broker id of the job's message, which is in ``job_topic``.
        published_ns: When the job was published or, if the record does not say, a later time.
        publisher_id: The job's ``sprawl-job-id``, or else its idempotency key.
        subscription: The subscription that a dead letter or a history record names.
        history: The JSON of a ``HistoryRecord``, without its result if ``omits_result``.
        stored: For a peer of version 0.7.0, a ``message`` as a ``StoredMessage`` in ``tier``.
        idempotency_key: The record's own key. A repeated history record has the same one.
        publisher: The ``publisher_hash`` of the credential that published the job, or 0.
        key_hash: In a history record, the ``publisher_hash`` of the job's generated key, or 0.
        hidden_by: As in a ``StoredMessage``.
    """

    kind: Literal["message", "copy", "history"]
    record_id: str
    topic: str
    origin: str
    published_ns: int
    append_ns: int
    publisher_id: str | None
    key: str | None
    subscription: str | None = None
    history: bytes = b""
    omits_result: bool = False
    tier: Literal["memory", "disk", "cloud"] = "memory"
    stored: dict[str, Any] | None = None
    idempotency_key: str | None = None
    job_topic: str = ""
    publisher: int = 0
    key_hash: int = 0
    hidden_by: str | None = None
    task: str | None = None


class JobRecords(Struct, frozen=True, array_like=True):
    """The result of a search.

    Attributes:
        is_complete: False if some records may be missing, because a slot could not be searched.
        is_current: False if a leader may not have made its last records visible yet.
        unindexed_until_ns: Records that were appended until then are found only by a scan.
        removed: The broker id and topic of each partition's newest message with the id, if that is
            removed. Unless the search ``confirms_removed``, these are only hints.
        has_all_leaders: False if a follower had to stand in for a leader.
    """

    records: list[JobRecord]
    is_complete: bool = True
    is_current: bool = True
    unindexed_until_ns: int = 0
    removed: list[tuple[str, str]] = []
    has_all_leaders: bool = True
