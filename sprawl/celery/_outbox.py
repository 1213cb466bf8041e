"""Publish a worker's events and control messages in the background.

Celery sends them from its main loop and retries them without a limit. Waiting for the broker there
would keep the worker from running tasks and from shutting down.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.celery._session import Session
from sprawl.client._logging import get_logger
from sprawl.client.exit_flush import UNFLUSHED
from sprawl.errors import SprawlError

_BACKPRESSURE_COUNT: Final = 64
_MESSAGES_MAX: Final = 1_024
_FLUSH_S: Final = 2.0
_WARNING_INTERVAL_S: Final = 10.0

_log: Final = get_logger("sprawl.celery")


class Outbox:
    """A bounded queue of publishes that run in order. One that fails is logged and dropped."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._queued: deque[Callable[[], Awaitable[None]]] = deque(maxlen=_MESSAGES_MAX)
        self._task: asyncio.Task[None] | None = None
        self._is_progressing = True
        self._warned_s = -math.inf

    def put(self, publish: Callable[[], Awaitable[None]]) -> None:
        """Queue a publish. This waits briefly if the broker accepts messages but has fallen behind."""
        self._queued.append(publish)
        self._session.loop.soon(self._start)
        if len(self._queued) >= _BACKPRESSURE_COUNT and self._is_progressing:
            self._is_progressing = False
            self.flush()

    def flush(self) -> None:
        """Wait briefly for the queued messages, unless no node is reachable."""
        self._session.loop.call(self._wait())

    def flush_at_exit(self, timeout_s: float) -> None:  # noqa: ARG002
        """Flush the messages of a connection that Celery did not close."""
        self.flush()

    async def _wait(self) -> None:
        if self._task is not None:
            await self._session.outages.wait([self._task], _FLUSH_S)

    def _start(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._send())
            UNFLUSHED.add(self)

    async def _send(self) -> None:
        while self._queued:
            try:
                await self._queued.popleft()()
            except SprawlError as error:
                self._is_progressing = False
                if time.monotonic() - self._warned_s >= _WARNING_INTERVAL_S:
                    self._warned_s = time.monotonic()
                    _log.warning("Dropping worker events or control messages: %s", error)
            else:
                self._is_progressing = True
        UNFLUSHED.discard(self)
