"""Keep track of the topics whose rights protect each default dead-letter topic and history topic.

Every node registers the topics of all subscriptions with its engine. They are also stored in the
dead-letter topic's record before it gets a letter, so that they outlast an edit or a deletion of the
subscription.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from sprawl import background
from sprawl._native import Engine, has_outcome_suffix, pattern_covers
from sprawl.broker.messages.history_record import OUTCOME_HEADER, decode_history
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operations.requests.topics import PutMode, PutTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.config import CHARGED_TOPICS, DEAD_LETTER_SOURCES
from sprawl.broker.topics.names import check_topic_name, subscribed_names
from sprawl.broker.topics.stats import leader_offsets
from sprawl.broker.topics.subscribers import watch_subscriptions
from sprawl.client.message import Message
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.config import (
    DEAD_LETTER_SUFFIX,
    HISTORY_SUFFIX,
    SubscriptionConfig,
    history_topic,
)
from sprawl.delivery.state.redrive_topics import (
    is_redrive_topic,
    redrive_topics,
    subscription_id_of,
)
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest, NotFound, SprawlError
from sprawl.limits import TOPICS_PAGE_MAX
from sprawl.security.policy import KnownSubscription

_BACKFILL_CHECK_S: Final = 5
_BACKFILL_PAUSE_S: Final = 0.01


class DeadLetterProtection:
    """Implements ``policy.Subscriptions``. It exists only with authentication.

    A topic lists itself among its stored sources once those cover all of its letters.
    """

    def __init__(
        self,
        engine: Engine,
        delivery: Subscriptions,
        router: OperationRouter,
        charged_topics: Callable[[LiveSubscription], str],
    ) -> None:
        self._charged_topics: Final = charged_topics
        self._engine: Final = engine
        self._delivery: Final = delivery
        self._router: Final = router
        self._is_backfilled = False
        self.on_protected: Callable[[], None] = lambda: None
        """Called when a topic may have gained a source."""
        engine.dead_letters.protect()
        watch_subscriptions(delivery, self._track)

    def find(self, name: str) -> KnownSubscription | None:
        """Return a subscription of any node, or None if it does not exist."""
        found = self._delivery.table.by_name.get(name) or self._delivery.registry.find(name)
        return None if found is None else KnownSubscription(found.config.topics, found.creator)

    def dead_letter_sources(self, topic: str) -> Sequence[str]:
        """Return the topics and patterns whose rights protect ``topic``."""
        return self._engine.dead_letters.sources(topic)

    def find_redrive_owner(self, topic: str) -> str | None:
        """Return the subscription whose redriven copies are in ``topic``, or None."""
        if not is_redrive_topic(topic):
            return None
        number = subscription_id_of(topic)
        owner = self._delivery.table.find(number) or self._delivery.registry.get(number)
        return owner.name if owner and redrive_topics(owner.slot, number).copies == topic else None

    async def store_sources(self, live: LiveSubscription) -> None:
        """Add a subscription's topics and payers to its dead-letter topic, creating it if needed."""
        if live.config.dead_letter == live.name + DEAD_LETTER_SUFFIX:
            await self._store_sources_and_payers(live, live.config.dead_letter)

    async def store_history_sources(self, live: LiveSubscription) -> None:
        """Like ``store_sources``, for a subscription's history topic."""
        await self._store_sources_and_payers(live, history_topic(live.name))

    async def _store_sources_and_payers(self, live: LiveSubscription, topic: str) -> None:
        await store_missing_sources(self._engine, self._router, topic, live.config.topics, "any")
        charged = self._charged_topics(live)
        if charged and charged != self._engine.quotas.charged_topics(topic):
            await self._router.run(PutTopic(topic, {CHARGED_TOPICS: charged}, "update"))

    async def run(self) -> None:
        """Protect the letters and history records that no subscription has stored under these rules.

        They predate the rules or authentication, or a mirror is about to import them.
        """

        async def read_new_letters() -> None:
            errors = await self._store_sources_of_imports()
            if self._engine.leads_all or self._engine.leads_slot(COORDINATOR_SLOT):
                errors += await self._backfill()
            if errors:
                raise errors[0]

        await background.every("broker.dead-letter-sources", _BACKFILL_CHECK_S, read_new_letters)

    def _track(self, name: str, config: SubscriptionConfig, is_added: bool) -> None:
        topics = [history_topic(name)] * config.history
        if config.dead_letter == name + DEAD_LETTER_SUFFIX:
            topics.append(config.dead_letter)
        for topic in topics:
            if is_added:
                self._engine.dead_letters.add_sources(topic, config.topics)
                self.on_protected()
            else:
                self._engine.dead_letters.remove_sources(topic, config.topics)

    async def _store_sources_of_imports(self) -> list[SprawlError]:
        """Store the sources that rejected imports wait for. A retried import asks again."""
        errors: list[SprawlError] = []
        for topic, sources in self._engine.dead_letters.take_awaited_sources():
            with _collect_error(errors):
                await store_missing_sources(self._engine, self._router, topic, sources, "update")
        return errors

    async def _backfill(self) -> list[SprawlError]:
        errors: list[SprawlError] = []
        if self._is_backfilled:
            return errors
        for suffix in (DEAD_LETTER_SUFFIX, HISTORY_SUFFIX):
            after = None
            while True:
                page, after = self._engine.topics.page("", after, TOPICS_PAGE_MAX, search=suffix)
                for topic in filter(self._may_lack_sources, (one["name"] for one in page)):
                    with _collect_error(errors):
                        await self._store_sources_of_letters(topic)
                if after is None:
                    break
                await asyncio.sleep(_BACKFILL_PAUSE_S)
        self._is_backfilled = not errors
        return errors

    def _may_lack_sources(self, topic: str) -> bool:
        engine = self._engine
        stored = engine.dead_letters.stored_sources(topic)
        if not (has_outcome_suffix(topic) and {topic, ">"}.isdisjoint(stored)):
            return False
        if not (stored and topic.endswith(HISTORY_SUFFIX)):
            return True
        # A subscription stores the sources before the first record, so its history need not be read.
        found = engine.topics.get(topic)
        return found is not None and "mirror" in found["config"]

    async def _store_sources_of_letters(self, topic: str) -> None:
        if sources := await self._read_sources(topic):
            added = [*sorted(sources), topic]
            await self._router.run(PutTopic(topic, {DEAD_LETTER_SOURCES: added}, "update"))

    async def _read_sources(self, topic: str) -> set[str]:
        """Return the topics that the letters came from. A topic without letters is only sampled."""
        sources: set[str] = set()
        for one in (await leader_offsets(self._router, topic)).partitions:
            offset = one.start_offset
            while offset < one.end_offset:
                page = await read_partition(self._router, topic, one.partition, offset)
                sources.update(filter(None, map(_source_of, page.messages)))
                if page.next_offset <= offset:
                    break
                offset = page.next_offset
                if page.messages and not sources:
                    break
                await asyncio.sleep(_BACKFILL_PAUSE_S)
        return sources


async def store_missing_sources(
    engine: Engine, router: OperationRouter, topic: str, sources: Iterable[str], mode: PutMode
) -> None:
    """Add topics and patterns to the stored sources of a dead-letter topic or a history."""
    stored = engine.dead_letters.stored_sources(topic)
    if missing := [one for one in sources if not any(pattern_covers(it, one) for it in stored)]:
        await router.run(PutTopic(topic, {DEAD_LETTER_SOURCES: missing}, mode))


@contextmanager
def _collect_error(errors: list[SprawlError]) -> Iterator[None]:
    """Defer an error, so that one unreadable topic does not leave the later ones unprotected."""
    try:
        yield
    except NotFound:
        pass
    except SprawlError as error:
        errors.append(error)


def _source_of(message: Message) -> str | None:
    """Return the source topic of a letter in its default topic, or of a record in its history."""
    names, headers = subscribed_names(message.topic), message.headers
    if headers.get("dead-letter-subscription", "") + DEAD_LETTER_SUFFIX in names:
        source = headers.get("dead-letter-topic", "")
    elif (
        OUTCOME_HEADER in headers
        and (record := decode_history(message.data))
        and history_topic(record.subscription) in names
    ):
        source = record.topic or ""
    else:
        return None
    with suppress(InvalidRequest):
        # No pattern covers an internal topic.
        if pattern_covers(">", check_topic_name(source)):
            return min(subscribed_names(source), key=len)
    return None
