"""Find out whether a message with the application's own idempotency key can carry a trace context.

Below feature level 12, a node compares all headers of messages with the same key. A repeated
publish has another context, so it would fail as a conflict instead of being deduplicated.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.leaders import GET_CLUSTER
from sprawl.client.retry import Retry
from sprawl.errors import SprawlError

IGNORED_HEADERS: Final = frozenset({"traceparent", "tracestate", "baggage"})
"""The headers that deduplication ignores from that level on."""

_FEATURE_LEVEL: Final = 12
_CHECK_INTERVAL_S: Final = 10.0
# The first publish waits for the check, and is sent without a context if the check fails.
_CHECK_RETRY: Final = Retry(tries_max=2, timeout_s=2.0)


class _Cluster(msgspec.Struct, frozen=True):
    feature_level: int = 0


_CLUSTER_DECODER: Final = msgspec.json.Decoder(_Cluster)


class KeyedTracing:
    """Checks the cluster's feature level until it is high enough. The level never falls."""

    def __init__(self, caller: Caller) -> None:
        self.is_supported = False
        self._caller = caller
        self._next_check_s = 0.0
        self._task: asyncio.Task[None] | None = None

    @property
    def needs_check(self) -> bool:
        """Whether ``check`` would send a request."""
        return not self.is_supported and time.monotonic() >= self._next_check_s

    async def check(self) -> None:
        """Update ``is_supported`` if that is due. Only the first check is waited for."""
        if self.needs_check:
            task = self.start_check()
            if not self._next_check_s:
                await asyncio.wait([task])

    def start_check(self) -> asyncio.Task[None]:
        """Update ``is_supported`` in the background, on the running loop."""
        loop, task = asyncio.get_running_loop(), self._task
        if task is None or task.done() or task.get_loop() is not loop:
            task = self._task = loop.create_task(self._fetch_level(), name="feature level check")
        return task

    async def _fetch_level(self) -> None:
        with suppress(SprawlError, msgspec.DecodeError):
            response = await self._caller.call(GET_CLUSTER, retry=_CHECK_RETRY)
            level = _CLUSTER_DECODER.decode(response.body).feature_level
            self.is_supported = self.is_supported or level >= _FEATURE_LEVEL
        self._next_check_s = time.monotonic() + _CHECK_INTERVAL_S
