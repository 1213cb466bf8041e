"""Detect the attempt that makes a message a dead letter, and report it to the application."""

import asyncio
import copy
import inspect
import time
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from sprawl.client._logging import get_logger
from sprawl.client.lease import LeasedMessage
from sprawl.client.subscriptions import Subscriptions
from sprawl.errors import SprawlError
from sprawl.limits import REASON_LENGTH_MAX
from sprawl.util.text import TRACEBACK_SEPARATOR

FailureHook = Callable[[Any, BaseException], Any]
"""A function or coroutine function that takes a message and the exception that failed it."""

_log: Final = get_logger("sprawl.client.worker")

_CLIENT_DIRECTORY: Final = Path(__file__).parent
_CONFIG_AGE_S_MAX: Final = 10
_CONFIG_TIMEOUT_S: Final = 5
_HOOK_TIMEOUT_S: Final = 30
_SUMMARY_LENGTH_MAX: Final = 300


class JobRejected(Exception):
    """Passed to ``on_final_failure`` after a handler's ``term`` or ``nack``, with its reason."""


class FinalFailures:
    """Applies a worker's ``on_final_failure`` and ``keep_traceback``."""

    def __init__(
        self, admin: Subscriptions, hook: FailureHook | None, *, keeps_traceback: bool
    ) -> None:
        if hook is not None and not callable(hook):
            raise TypeError(f"on_final_failure must be callable, not {type(hook).__name__}")
        self.keeps_traceback: Final = keeps_traceback
        self._admin = admin
        self._hook = hook
        self._max_attempts: dict[str, int] = {}
        self._loaded_s: dict[str, float] = {}

    def set_max_attempts(self, subscription: str, max_attempts: int) -> None:
        """Record a subscription's current limit."""
        self._max_attempts[subscription] = max_attempts
        self._loaded_s[subscription] = time.monotonic()

    async def is_last_attempt(self, subscription: str, message: LeasedMessage) -> bool:
        """Compare the attempt with ``max_attempts``, which is reloaded because it can be edited."""
        if time.monotonic() - self._loaded_s[subscription] >= _CONFIG_AGE_S_MAX:
            with suppress(SprawlError, TimeoutError):  # Pulls report an outage.
                async with asyncio.timeout(_CONFIG_TIMEOUT_S):
                    details = await self._admin.get(subscription)
                self._max_attempts[subscription] = details.config.max_attempts
            self._loaded_s[subscription] = time.monotonic()
        return 0 < self._max_attempts[subscription] <= message.attempt

    async def call_hook(
        self, subscription: str, message: LeasedMessage, error: BaseException
    ) -> None:
        """Call the hook and log its failure, which must not change the message's outcome."""
        if (hook := self._hook) is None:
            return
        # The hook gets a settled copy of the lease, so its ack or nack has no effect.
        lease = copy.copy(message.lease)
        lease.is_settled = True
        message = msgspec.structs.replace(message, lease=lease)
        try:
            async with asyncio.timeout(_HOOK_TIMEOUT_S):
                if inspect.iscoroutinefunction(hook):
                    await hook(message, error)
                    return
                # Imported here because it loads uvloop, which slows the start of sprawlctl.
                from sprawl.client.handler_threads import HandlerThreads

                with closing(HandlerThreads(lambda job: hook(job, error))) as threads:
                    await threads.handle(message)
        except Exception, SystemExit, asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            _log.exception(
                "Worker %s: on_final_failure failed for message %s", subscription, message.id
            )


def with_traceback(reason: str, error: BaseException, length_max: int = REASON_LENGTH_MAX) -> str:
    """Append as many of the innermost frames as fit in a reason, without the client's own."""
    # The cause of a timeout shows where the handler was waiting.
    frames = _application_frames(error) or _application_frames(error.__cause__)
    if not frames:
        return reason
    summary, kept = reason[:_SUMMARY_LENGTH_MAX] + TRACEBACK_SEPARATOR, ""
    for frame in reversed(frames):
        if kept and len(summary) + len(frame) + len(kept) > length_max:
            break
        kept = frame + kept
    return (summary + kept).rstrip()[:length_max]


def _application_frames(error: BaseException | None) -> list[str]:
    return [
        f'File "{frame.filename}", line {frame.lineno}, in {frame.name}\n'
        for frame in traceback.extract_tb(None if error is None else error.__traceback__)
        if Path(frame.filename).parent != _CLIENT_DIRECTORY
    ]
