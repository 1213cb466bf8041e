"""Operations that publish, read and locate messages."""

from typing import Annotated

from msgspec import Meta, Struct

from sprawl._native import Engine
from sprawl.broker.operations.requests.base import Operation, PartitionNumber
from sprawl.client.routing import partition_of
from sprawl.delivery.transactions.records import TopicPartition

_PartitionQueries = Annotated[
    list[tuple[TopicPartition, Annotated[int, Meta(ge=0, le=2**63 - 1)]]], Meta(min_length=1)
]


class BatchPage(Struct, array_like=True, frozen=True):
    """Record batches of one partition, and the cursor after them."""

    batches: bytes
    cursor: str


class RecordFailure(Struct, array_like=True, frozen=True):
    """The records of a batch that failed with one error code. ``detail`` is that of the first."""

    code: str
    detail: str
    is_retryable: bool
    indexes: list[Annotated[int, Meta(ge=0, lt=2**31)]]


class PublishRecord(Operation[None], tag=6, frozen=True):
    """Durably append a one-record batch. ``key`` and ``idempotency_key`` are those of its record."""

    topic: str
    batch: bytes
    key: bytes | None
    idempotency_key: str

    def partition(self, engine: Engine) -> int | None:
        """Return the partition that the leader will choose, or None if the topic is unknown here."""
        if (known := engine.topics.get(self.topic)) is None:
            return None
        count = len(known["partitions"])
        if self.key is None:
            return partition_of(self.idempotency_key.encode(), count, "xxh3")
        return partition_of(self.key, count, str(known["config"]["partitioner"]))


class PutReply(Operation[None], tag=45, frozen=True):
    """Store a reply that the slot's previous leader held. ``author`` is the worker's credential."""

    topic: str
    reply_id: str
    reply: bytes
    author: str | None


class PutReplies(Operation[None], tag=164, frozen=True):
    """Pass the replies that acks have carried, each with its id, to their requesters."""

    topic: str
    replies: list[tuple[str, bytes]]
    author: str | None


class PublishRecords(Operation[list[RecordFailure]], tag=40, frozen=True):
    """Durably append the records of a batch, each deduplicated by its own idempotency key.

    ``partition`` only selects the leader, which partitions the records by their keys.
    """

    topic: str
    partition: PartitionNumber
    batch: bytes


class ReadPartition(Operation[BatchPage], tag=7, frozen=True):
    """Read one page of the messages that have all of ``headers``.

    ``start`` is ``offset:N`` or ``time:RFC3339``. If that offset was removed, the page is empty.
    """

    topic: str
    partition: PartitionNumber
    start: str
    headers: dict[str, str]


class FindAppendTimes(Operation[list[int | None]], tag=43, frozen=True):
    """Return the append time of the first readable record from each offset on, or 0 without one.

    The partitions have one leader. It may return fewer results, and None for a failed lookup.
    """

    queries: _PartitionQueries


class FindOffsets(Operation[list[int | None]], tag=44, frozen=True):
    """Like ``FindAppendTimes``, for the first offset that has at least each timestamp, or the end."""

    queries: _PartitionQueries
