"""Wait for a condition. Tests use these functions instead of sleeping for a fixed time."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

Description = str | Callable[[], object]
"""Text for the timeout error, or a function that computes it at the time of the failure."""

TIMEOUT_S: Final = 60


class ConditionTimeout(AssertionError):
    """A condition did not become true in time."""


def until[T](
    condition: Callable[[], T],
    description: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = 0.05,
) -> T:
    """Poll ``condition`` until it returns a true value, and return that value.

    The first polls come sooner than ``interval_s``. A poll can cost milliseconds of CPU time that
    the nodes need, so later ones do not. Raise ``ConditionTimeout`` after ``timeout_s``.
    """
    started_s = time.monotonic()
    while not (value := condition()):
        elapsed_s = time.monotonic() - started_s
        if elapsed_s >= timeout_s:
            raise _timeout_error(description, timeout_s)
        time.sleep(min(0.01 + elapsed_s / 5, interval_s))
    return value


async def async_until[T](
    condition: Callable[[], T],
    description: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = 0.005,
) -> T:
    """Poll like ``until``, but let the event loop run between polls."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not (value := condition()):
        if loop.time() >= deadline_s:
            raise _timeout_error(description, timeout_s)
        await asyncio.sleep(interval_s)
    return value


def _timeout_error(description: Description, timeout_s: float) -> ConditionTimeout:
    detail = description() if callable(description) else description
    return ConditionTimeout(f"condition not met within {timeout_s} s: {detail}".removesuffix(": "))
