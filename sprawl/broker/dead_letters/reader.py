"""Pick one subscription's letters from a dead-letter topic that others may share, and trim it."""

from contextlib import suppress
from itertools import product, starmap

from sprawl._native import pattern_covers
from sprawl.broker.dead_letters.redrive_ledger import Ledger, Span, TopicScan
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operations.requests import PurgeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.names import subscribed_names
from sprawl.client.message import Message
from sprawl.delivery.subscriptions.live import LiveSubscription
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
    pairs = product(live.config.topics, subscribed_names(topic))
    if topic and not any(starmap(pattern_covers, pairs)):
        raise Conflict(
            f"dead letter {letter.id} is from a topic that the subscription no longer reads; "
            "add the topic again, purge its dead letters, or filter the redrive by topic"
        )


async def remove_handled(
    router: OperationRouter, subscription: str, ledger: Ledger, scan: TopicScan
) -> None:
    """Purge each partition up to its first message that is unhandled or not the subscription's."""

    async def first_kept(span: Span) -> int:
        offset = span.start
        end = ledger.marks(scan.topic_id, span.partition).handled.next_missing(offset)
        while offset < end:
            page = await read_partition(router, scan.topic, span.partition, offset)
            foreign = (one.offset for one in page.messages if not belongs_to(one, subscription))
            end = min(end, next(foreign, end)) if page.next_offset > offset else offset
            offset = page.next_offset
        return end

    with suppress(NotFound):
        below = [await first_kept(span) for span in scan.spans]
        if below != [span.start for span in scan.spans]:
            await router.run(PurgeTopic(scan.topic, scan.topic_id, below))
