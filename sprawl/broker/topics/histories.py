"""Reserve the names of history topics, and delete the empty ones that no subscription writes to.

The setting ``$history`` makes a topic a history. Its name does not, because an application may use
the same suffix.
"""

import asyncio
from contextlib import suppress
from typing import Final

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.admin import TopicAdmin
from sprawl.broker.topics.stats import leader_offsets
from sprawl.broker.topics.subscribers import watch_subscriptions
from sprawl.delivery.state.config import SubscriptionConfig, history_topic
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import NotFound

_CHECK_INTERVAL_S: Final = 60


class HistoryTopics:
    """Registers the subscriptions of all nodes with the engine, as the owners of their histories.

    A topic is deleted only if two successive checks find it abandoned. A subscription that is
    created again at once therefore keeps the settings of its history.
    """

    def __init__(
        self, engine: Engine, delivery: Subscriptions, router: OperationRouter, topics: TopicAdmin
    ) -> None:
        self._engine: Final = engine
        self._router: Final = router
        self._topics: Final = topics
        self._abandoned: set[str] = set()
        watch_subscriptions(delivery, self._track_owner)

    async def run(self) -> None:
        """Delete the abandoned histories that this node leads, until cancelled."""
        await background.every(
            "broker.abandoned-histories", _CHECK_INTERVAL_S, self._delete_abandoned
        )

    def _track_owner(self, name: str, config: SubscriptionConfig, is_added: bool) -> None:
        if not config.history:
            return
        if is_added:
            self._engine.add_history_owner(history_topic(name))
            self._abandoned.discard(history_topic(name))
        else:
            self._engine.remove_history_owner(history_topic(name))

    async def _delete_abandoned(self) -> None:
        engine, previous = self._engine, self._abandoned
        # A node that is catching up may not know the owner.
        self._abandoned = set(engine.abandoned_histories() if engine.has_all_metadata else ())
        with background.DeferredErrors() as errors:
            for name in sorted(previous & self._abandoned):
                with errors.defer(), suppress(NotFound):
                    await self._delete_if_empty(name)

    async def _delete_if_empty(self, name: str) -> None:
        topic = await leader_offsets(self._router, name)
        is_abandoned = name in self._abandoned and self._engine.is_history_topic(name)
        if is_abandoned and all(one.is_empty for one in topic.partitions):
            await self._topics.delete(name, topic.topic_id)
            await asyncio.sleep(0)
