"""Run a worker until its subscriptions are empty."""

# This module drives the client's worker through its private state.
# ruff: noqa: SLF001

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from sprawl.client.worker import BlockingWorker, Worker

_POLL_S: Final = 0.05


def run_until_empty(
    worker: "BlockingWorker", *, timeout_s: float = 30, wait_for_delayed: bool = True
) -> None:
    """Run a worker of the blocking client. See ``run_until_empty_async``."""
    if not hasattr(worker, "_worker"):
        raise TypeError("run_until_empty needs a blocking worker; await run_until_empty_async")
    asyncio.run(
        run_until_empty_async(
            worker._worker, timeout_s=timeout_s, wait_for_delayed=wait_for_delayed
        )
    )


async def run_until_empty_async(
    worker: "Worker", *, timeout_s: float = 30, wait_for_delayed: bool = True
) -> None:
    """Run a worker until every message is acknowledged or dead-lettered.

    This includes the messages that its handlers publish. The worker can be run again afterwards.

    Args:
        worker: A worker that is not running.
        timeout_s: Time after which to cancel the handlers and fail.
        wait_for_delayed: Also wait for delayed messages and retries that are not due yet.

    Raises:
        TimeoutError: Messages remain. The error counts them by subscription.
    """
    if hasattr(worker, "_worker"):
        raise TypeError("run_until_empty_async needs an asyncio worker; call run_until_empty")
    worker._is_connected = False
    running = asyncio.create_task(worker.run(handle_signals=False))
    remaining, empty_polls = "it has not connected", 0
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            # A handler can publish to a subscription that the same poll has already found empty.
            while empty_polls < 2 and not running.done():
                await asyncio.wait([running], timeout=_POLL_S)
                if worker._is_connected and not running.done():
                    remaining = await _describe_remaining(worker, wait_for_delayed=wait_for_delayed)
                    empty_polls = 0 if remaining else empty_polls + 1
        worker.stop()
        await running
    except TimeoutError:
        if not deadline.expired():
            raise
        raise TimeoutError(
            f"worker {worker.name} did not finish within {timeout_s:g} s: {remaining}"
        ) from None
    finally:
        running.cancel()
        await asyncio.wait([running])
        worker._is_stopping = False


async def _describe_remaining(worker: "Worker", *, wait_for_delayed: bool) -> str:
    """Describe the unfinished work, or return an empty string if there is none."""
    found = []
    for subscription in worker._subscriptions:
        details = await worker._admin.get(subscription.name)
        # `due` omits the messages that wait for their key's rate limit.
        waiting = details.states.waiting if details.states.exact else 0
        count = details.backlog if wait_for_delayed else max(details.due, waiting)
        if count:
            found.append(f"{details.name} has {count} unsettled message(s)")
    if worker._running:
        found.append(f"{len(worker._running)} handler(s) are running")
    return ", ".join(found)
