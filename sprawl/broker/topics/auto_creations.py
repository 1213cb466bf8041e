"""Reserve the partitions of the topics that publishes create under a partition quota.

The engine delays such an HTTP publish as it does for a key lookup, and lists its topic here. The
broker's own publishes, such as dead letters and schedules, use ``reserve``.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.topics.quotas import TopicQuotas
from sprawl.delivery.push.endpoint import Spawn
from sprawl.errors import RateLimited, SprawlError

_RESERVATION_TIMEOUT_S: Final = 2


class AutoCreations:
    """Serves the engine's requests for reservations."""

    def __init__(
        self,
        engine: Engine,
        quotas: TopicQuotas,
        disk: DiskWaits,
        *,
        wait_propagated: Callable[[], Awaitable[None]],
        spawn: Spawn,
    ) -> None:
        self._engine: Final = engine
        self._quotas: Final = quotas
        self._disk_waits: Final = disk
        self._wait_propagated: Final = wait_propagated
        self._spawn: Final = spawn

    def start(self) -> None:
        """Serve requests from now on."""
        self._disk_waits.use_key_lookups(self._start_reservations)

    @asynccontextmanager
    async def reserve(self, topic: str, count: int = 1) -> AsyncIterator[None]:
        """Hold a reservation for a publish that may create a topic. Raises RateLimited.

        The reservation lasts until the other nodes know the topic.
        """
        engine = self._engine
        if engine.topic_id_and_partitions(topic) or not engine.quotas.limits_partitions(topic):
            yield
            return
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(_RESERVATION_TIMEOUT_S):
                    await stack.enter_async_context(self._quotas.reserve_partitions(topic, count))
            except RateLimited:
                raise
            except SprawlError, TimeoutError:
                # A publish must not depend on the coordinator. The engine still checks locally.
                pass
            yield
            with suppress(SprawlError):
                await self._wait_propagated()

    def _start_reservations(self) -> None:
        for topic, count in self._engine.quotas.take_creations():
            self._spawn("broker.partition-reservation", self._serve_request(topic, count))

    async def _serve_request(self, topic: str, count: int) -> None:
        try:
            async with self.reserve(topic, count):
                self._retry_publishes(topic, None)
        except RateLimited as error:
            self._retry_publishes(topic, error.detail)
        finally:
            self._engine.quotas.end_creation(topic)

    def _retry_publishes(self, topic: str, rejection: str | None) -> None:
        self._engine.quotas.resolve_creation(topic, rejection)
        self._disk_waits.key_lookup_finished()
