"""Reserve the partitions of the topics that HTTP publishes create under a partition quota.

The engine delays such a publish as it does for a key lookup, and lists its topic here.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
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

    def _start_reservations(self) -> None:
        for topic, count in self._engine.quota_take_creations():
            self._spawn("broker.partition-reservation", self._reserve(topic, count))

    async def _reserve(self, topic: str, count: int) -> None:
        """Retry a topic's publishes, and keep its reservation until the other nodes know it."""
        async with AsyncExitStack() as stack:
            stack.callback(self._engine.quota_end_creation, topic)
            rejection = None
            try:
                async with asyncio.timeout(_RESERVATION_TIMEOUT_S):
                    await stack.enter_async_context(self._quotas.reserve_partitions(topic, count))
            except RateLimited as error:
                rejection = error.detail
            except (SprawlError, TimeoutError):
                # A publish must not depend on the coordinator. The engine still checks locally.
                pass
            self._engine.quota_resolve_creation(topic, rejection)
            self._disk_waits.key_lookup_finished()
            if rejection is None:
                with suppress(SprawlError):
                    await self._wait_propagated()
