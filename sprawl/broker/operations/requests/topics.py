"""Operations on topics and their quotas."""

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from sprawl.broker.operations.requests.base import Operation, PartitionNumber
from sprawl.common.engine_types import TopicEntry
from sprawl.limits import PARTITIONS_MAX

PutMode = Literal["any", "create", "update"]
"""``create`` requires that the topic does not exist, and ``update`` that it does."""

_BytesByUser = dict[str, Annotated[int, Meta(ge=0, le=2**56)]]


class PartitionDescription(Struct, array_like=True, frozen=True):
    """A partition's replicas, and its offsets ``[start_offset, end_offset)`` on the node asked."""

    partition: int
    leader: str | None
    replicas: tuple[str, ...]
    start_offset: int
    end_offset: int
    is_empty: bool
    last_stable_offset: Annotated[int, Meta(ge=0)] | None = None
    """Set only while a transaction is open."""

    @property
    def stable_end(self) -> int:
        """The offset below which no record belongs to an open transaction."""
        return self.end_offset if self.last_stable_offset is None else self.last_stable_offset


class TopicDescription(Struct, array_like=True, frozen=True):
    """A topic. ``config`` has all settings, as in the response to ``GET /v1/topics/{topic}``."""

    topic_id: str
    created_ns: int
    config: dict[str, Any]
    partitions: list[PartitionDescription]


class TopicList(Struct, array_like=True, frozen=True):
    """One page of topics, in creation order."""

    topics: list[TopicEntry]
    next_page_token: str | None


class DescribeTopic(Operation[TopicDescription], tag=1, frozen=True):
    """Describe a topic as the leader of ``partition`` sees it."""

    topic: str
    partition: PartitionNumber = 0


class ListTopics(Operation[TopicList], tag=2, frozen=True):
    """List topics for a node that does not know them all. ``page_token`` is empty at first."""

    page_token: str


class PutTopic(Operation[TopicDescription], tag=3, frozen=True):
    """Create a topic or change the settings in ``config``, which the sender has validated."""

    topic: str
    config: dict[str, Any]
    mode: PutMode = "any"


class DeleteTopic(Operation[str], tag=4, frozen=True):
    """Delete a topic and return its id. If ``topic_id`` is given, the topic must have that id."""

    topic: str
    topic_id: str | None = None


class PurgeTopic(Operation[None], tag=5, frozen=True):
    """Remove the messages below one offset per partition, if the topic's id is ``topic_id``.

    None means any id, or all messages.
    """

    topic: str
    topic_id: str | None
    below: list[Annotated[int, Meta(ge=0)]] | None


class PurgeHistory(Operation[bool], tag=144, frozen=True):
    """Remove the records of purged jobs from a partition of a history. False means in progress.

    ``gone_topic_id`` is a deleted topic that was purged, which the leader may have forgotten.
    """

    topic: str
    partition: Annotated[int, Meta(ge=0, lt=PARTITIONS_MAX)]
    gone_topic_id: Annotated[int, Meta(ge=0)] | None


class ExchangeStoredBytes(Operation[_BytesByUser | None], tag=85, frozen=True):
    """Report the bytes that count against storage quotas on a node, and return those of the others.

    Unless ``is_full``, both have only the changes since the exchange with the previous ``sequence``.
    The result is None if the coordinator does not have that exchange.
    """

    node_id: str
    by_user: _BytesByUser
    sequence: int = 0
    is_full: bool = True


class ReservePartitions(Operation[None], tag=86, frozen=True):
    """Count a topic as having ``count`` partitions for the quotas. A count of 0 ends that."""

    topic: str
    count: Annotated[int, Meta(ge=0, le=PARTITIONS_MAX)]
