"""Choose a partition for each message of a transaction, and group the messages into batches."""

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from sprawl._native import slot_of, topic_id_parse
from sprawl.broker.atomic_publish.request import Message, TransactionRequest
from sprawl.broker.operations.requests.topics import TopicDescription
from sprawl.broker.operations.requests.transactions import TransactionBatch
from sprawl.client.routing import partition_of
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import InvalidRequest, SprawlError, TooLarge, error_for
from sprawl.limits import HTTP_TRANSACTION_PARTITIONS_MAX


class Layout(NamedTuple):
    """One batch per partition, and for each request the batch of each of its messages.

    The messages are numbered across the requests, in order.
    """

    batches: list[TransactionBatch]
    batch_numbers: list[list[int]]


def group_by_topic(messages: Sequence[Message]) -> dict[str, list[tuple[int, bytes]]]:
    """Return the index and the JSON of each topic's messages."""
    by_topic: dict[str, list[tuple[int, bytes]]] = {}
    for index, message in enumerate(messages):
        by_topic.setdefault(message.topic, []).append((index, message.text))
    _check_partitions_count(len(by_topic))
    return by_topic


def check_partitions(messages: Sequence[Message], topics: Mapping[str, TopicDescription]) -> None:
    """Raise InvalidRequest for an unknown partition. A topic that is missing will get just one."""
    for index, (name, partition, *_) in enumerate(messages):
        count = len(topics[name].partitions) if name in topics else 1
        if partition is not None and partition >= count:
            raise InvalidRequest(
                f"partition {partition} of topic {name} does not exist, it has {count}",
                code="invalid_member",
                location=f"/messages/{index}/partition",
            )


def check_partitions_count(request: TransactionRequest) -> None:
    """Raise TooLarge if a request writes to too many partitions."""
    if len(request.messages) > HTTP_TRANSACTION_PARTITIONS_MAX:
        group_by_partition([request], {})


def group_by_partition(requests: Sequence[TransactionRequest], unkeyed: dict[str, int]) -> Layout:
    """Group the messages of requests. Raises TooLarge if there are too many partitions.

    A topic's messages without a key share one partition. ``unkeyed`` has that choice by topic id,
    and is filled in as needed.
    """
    layout, numbers, index = Layout([], []), dict[tuple[str, int], int](), 0
    for request in requests:
        batch_numbers = []
        for name, chosen, key, _, text, _ in request.messages:
            topic = request.topics[name]
            if chosen is not None:
                partition = chosen
            elif key is not None:
                partition = partition_of(key, len(topic.partitions), topic.config["partitioner"])
            elif topic.topic_id in unkeyed:
                partition = unkeyed[topic.topic_id]
            else:
                partition = unkeyed[topic.topic_id] = random_partition(topic)
            number = numbers.setdefault((topic.topic_id, partition), len(numbers))
            if number == len(layout.batches):
                topic_id = topic_id_parse(topic.topic_id)
                assert topic_id is not None, "the engine formats valid ids"
                target = TopicPartition(topic_id, partition, slot_of(name, partition))
                layout.batches.append(TransactionBatch(name, target, []))
            layout.batches[number].messages.append((index, text))
            batch_numbers.append(number)
            index += 1
        layout.batch_numbers.append(batch_numbers)
    _check_partitions_count(len(numbers))
    return layout


@contextmanager
def locate_errors(index: int, field: str = "") -> Iterator[None]:
    """Make an error that has no location point to the message ``index``, or to its ``field``."""
    try:
        yield
    except SprawlError as error:
        if error.location:
            raise
        raise located(error, index, field) from error


def located(error: SprawlError, index: int, field: str = "") -> SprawlError:
    """Return a copy of an error that points to the message ``index``, or to its ``field``."""
    location = f"/messages/{index}/{field}".removesuffix("/")
    return error_for(error.code, error.detail, location, retry_after_s=error.retry_after_s)


def random_partition(topic: TopicDescription) -> int:
    """Choose a partition for messages without a key, preferably one that has a leader."""
    if len(topic.partitions) == 1:
        return 0
    available = [one for one in topic.partitions if one.leader is not None]
    return secrets.choice(available or topic.partitions).partition


def _check_partitions_count(count: int) -> None:
    if count > HTTP_TRANSACTION_PARTITIONS_MAX:
        raise TooLarge(
            f"the messages go to {count} partitions, which exceeds "
            f"http_transaction_partitions_max {HTTP_TRANSACTION_PARTITIONS_MAX}",
            location="/messages",
        )
