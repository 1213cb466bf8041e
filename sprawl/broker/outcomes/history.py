"""Append outcomes to a subscription's history topic. The engine encodes the records."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl._native import Engine, PendingOutcomes
from sprawl.broker.dead_letters.protection import store_missing_sources
from sprawl.broker.operations.requests.messages import PublishRecords
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.admin import ensure_topic
from sprawl.broker.topics.config import DEAD_LETTER_SOURCES, HISTORY_CONFIG
from sprawl.delivery.state.config import history_topic
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Unavailable

_log: Final = logging.getLogger("sprawl.delivery")
# These depend on the record, so keeping it would block the later ones.
_RECORD_ERRORS: Final = frozenset({"too_large", "invalid_member", "invalid_batch"})


class HistoryDestination:
    """Implements ``writer.Destination``."""

    name: Final = "history"
    awaits_commit: Final = True

    def __init__(self, engine: Engine, router: OperationRouter) -> None:
        self._engine: Final = engine
        self._router: Final = router
        self.prepare_topic: Callable[[LiveSubscription], Awaitable[None]] | None = None
        """Runs once the topic exists and before a batch is published, and raises to fail it."""

    async def store(self, live: LiveSubscription, pending: PendingOutcomes) -> None:
        """Publish the records of outcomes, creating the topic if necessary."""
        topic, native = history_topic(live.name), live.native
        if self._engine.topic_id_and_partitions(topic) is None:
            config = {**HISTORY_CONFIG, DEAD_LETTER_SOURCES: list(live.config.topics)}
            await ensure_topic(self._engine, self._router, topic, config)
        # A purge of these topics must search the history.
        await store_missing_sources(self._engine, self._router, topic, live.config.topics, "any")
        if self.prepare_topic is not None:
            await self.prepare_topic(live)
        batches = pending.history_batches(native, live.name, topic)
        results = await asyncio.gather(
            *(self._router.run(PublishRecords(topic, *batch)) for batch in batches)
        )
        # The record of a repeated outcome can have another end time.
        failures = [one for some in results for one in some if one.code != "idempotency_conflict"]
        for failure in failures:
            if failure.code not in _RECORD_ERRORS:
                raise Unavailable(f"topic {topic} cannot accept records now: {failure.detail}")
        if failures:
            native.count_rejected_history(pending, sum(len(one.indexes) for one in failures))
            if live.should_log("history rejected"):
                _log.error("topic %s has rejected a history record: %s", topic, failures[0].detail)
        native.store_history_with_progress(live.name, topic)
