"""Read and trim a dead-letter topic, which other subscriptions may share."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import product, starmap
from typing import Any, Final

from sprawl._native import cursor_decode, pattern_covers
from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.dead_letters.redrive_ledger import Ledger, Span, TopicScan
from sprawl.broker.engine import Engine
from sprawl.broker.topics.names import subscribed_names
from sprawl.client.message import Message
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Conflict, NotFound

_CURSOR: Final = "cursor:"


def belongs_to(message: Message, subscription: str) -> bool:
    """Return True if a message is a dead letter of this subscription."""
    return (b"dead-letter-subscription", subscription.encode()) in message.raw_headers


def check_source(letter: Message, live: LiveSubscription) -> None:
    """Raise Conflict unless the subscription still reads the topic that a dead letter came from.

    Consumers need rights only on the current topics, so they must not receive any other.
    """
    # Any publisher to the dead-letter topic can set the header, so it may not be UTF-8.
    topic = letter.headers.get("dead-letter-topic", "").encode(errors="replace").decode()
    pairs = product(live.config.topics, subscribed_names(topic))
    if topic and not any(starmap(pattern_covers, pairs)):
        raise Conflict(
            f"dead letter {letter.id} is from a topic that the subscription no longer reads; "
            "add the topic again, purge its dead letters, or filter the redrive by topic"
        )


async def read_letters(
    api: ClusterApi, subscription: str, topics: Sequence[str], start: str, limit: int
) -> dict[str, Any]:
    """Return a JSON page of a subscription's dead letters, from one topic after the other.

    ``start`` is the ``from`` of a topic read. The page's cursor is that of the last topic read.
    """
    page: dict[str, Any] = {"messages": [], "cursor": None, "up_to_date": True}
    query: dict[str, str | int] = {"header.dead-letter-subscription": subscription, "wait": 0}
    for topic in topics:
        if not page["up_to_date"] or len(page["messages"]) >= limit:
            return page | {"up_to_date": False}
        # A topic is created with its first dead letter.
        with suppress(NotFound):
            query |= {"from": start, "limit": limit - len(page["messages"])}
            found = await api.get(f"/v1/topics/{topic}/messages", query)
            letters = [one | {"topic": topic} for one in found["messages"]]
            page |= found | {"messages": page["messages"] + letters}
        if start.startswith(_CURSOR):
            start = "earliest"
    return page


def topics_from(engine: Engine, topics: Sequence[str], start: str) -> Sequence[str]:
    """Return the topics that a listing from ``start`` has yet to read."""
    if len(topics) == 1 or not start.startswith(_CURSOR):
        return topics
    ids = [entry[0] for entry in cursor_decode(start.removeprefix(_CURSOR))[:1]]
    names = {name for _, name, _ in engine.topics_for_segment(ids)}
    # The read of the last topic reports a cursor that belongs to none of them.
    return topics[next((at for at, topic in enumerate(topics) if topic in names), -1) :]


async def remove_handled(
    api: ClusterApi, subscription: str, ledger: Ledger, scan: TopicScan
) -> None:
    """Purge each partition up to its first message that is unhandled or not the subscription's."""

    async def first_kept(span: Span) -> int:
        offset = span.start
        end = ledger.marks(scan.topic_id, span.partition).handled.next_missing(offset)
        while offset < end:
            page = await api.read(scan.topic, span.partition, offset)
            foreign = (one.offset for one in page.messages if not belongs_to(one, subscription))
            end = min(end, next(foreign, end)) if page.next_offset > offset else offset
            offset = page.next_offset
        return end

    with suppress(NotFound):
        below = [await first_kept(span) for span in scan.spans]
        if below != [span.start for span in scan.spans]:
            body = {"below": below, "topic_id": scan.topic_id}
            await api.post(f"/v1/topics/{scan.topic}:purge", body)
