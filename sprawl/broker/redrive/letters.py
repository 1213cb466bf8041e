"""Read and trim a dead-letter topic, which other subscriptions may share."""

from contextlib import suppress
from typing import Any

from sprawl._native import pattern_covers
from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.redrive.ledger import Job, Ledger, Span
from sprawl.client.message import Message
from sprawl.delivery.live import LiveSubscription
from sprawl.errors import Conflict, NotFound


def belongs_to(message: Message, subscription: str) -> bool:
    """Return True if a message is a dead letter of this subscription."""
    return (b"dead-letter-subscription", subscription.encode()) in message.raw_headers


def check_source(letter: Message, live: LiveSubscription) -> None:
    """Raise Conflict unless the subscription still reads the topic that a dead letter came from.

    Consumers need rights only on the current topics, so they must not receive any other.
    """
    # Any publisher to the dead-letter topic can set the header, so it may not be UTF-8.
    topic = letter.headers.get("dead-letter-topic", "").encode(errors="replace").decode()
    if topic and not any(pattern_covers(pattern, topic) for pattern in live.config.topics):
        raise Conflict(
            f"dead letter {letter.id} is from a topic that the subscription no longer reads; "
            "add the topic again, purge its dead letters, or filter the redrive by topic"
        )


async def read_letters(
    api: ClusterApi, live: LiveSubscription, query: dict[str, str | int]
) -> dict[str, Any]:
    """Return a JSON page of a subscription's dead letters. ``query`` is that of a topic read."""
    query = {**query, "header.dead-letter-subscription": live.name, "wait": 0}
    try:
        page: dict[str, Any] = await api.get(
            f"/v1/topics/{live.config.dead_letter}/messages", query
        )
    except NotFound:
        # The topic is created with the first dead letter.
        return {"messages": [], "cursor": None, "up_to_date": True}
    return page


async def remove_handled(api: ClusterApi, subscription: str, ledger: Ledger, job: Job) -> None:
    """Purge each partition up to its first message that is unhandled or not the subscription's."""

    async def first_kept(span: Span) -> int:
        offset = span.start
        end = ledger.marks(job.topic_id, span.partition).handled.next_missing(offset)
        while offset < end:
            page = await api.read(job.topic, span.partition, offset)
            foreign = (one.offset for one in page.messages if not belongs_to(one, subscription))
            end = min(end, next(foreign, end)) if page.next_offset > offset else offset
            offset = page.next_offset
        return end

    with suppress(NotFound):
        below = [await first_kept(span) for span in job.spans]
        if below != [span.start for span in job.spans]:
            body = {"below": below, "topic_id": job.topic_id}
            await api.post(f"/v1/topics/{job.topic}:purge", body)
