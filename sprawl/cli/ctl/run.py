"""Commands that talk to nodes, on a loop of their own.

In: a coroutine. Out: its exit status, as ``Ended`` when it is not 0. Invariant: an interrupt cancels
the work, which puts away what it made, and ends with 130.
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import Any

from sprawl.cli.ctl import exits
from sprawl.client import Client
from sprawl.errors import SprawlError


class Ended(Exception):
    """The command ended with a status other than 0 and has said why."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


def run(work: Coroutine[Any, Any, int | None], *, fast: bool = False) -> None:
    """Runs ``work`` to its end; ``fast`` on uvloop, where throughput is measured."""
    # Commands report failed publishes themselves.
    logging.getLogger("sprawl.client.producer").addHandler(logging.NullHandler())
    factory = None
    if fast:
        import uvloop

        factory = uvloop.new_event_loop
    try:
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.get_loop().add_signal_handler(signal.SIGTERM, _terminate)
            status = runner.run(work)
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise Ended(exits.INTERRUPTED) from None
    except BrokenPipeError:
        raise Ended(discard_stdout()) from None
    except BaseExceptionGroup as group:
        known = _known(group)
        if known is None:
            raise
        if isinstance(known, BrokenPipeError):
            raise Ended(discard_stdout()) from None
        raise known from None
    if status:
        raise Ended(status)


def run_with(nodes: tuple[str, ...], work: Callable[[Client], Coroutine[Any, Any, None]]) -> None:
    """As ``run``, with a client of these nodes."""

    async def connected() -> None:
        async with Client(nodes) as client:
            await work(client)

    run(connected())


def _known(group: BaseExceptionGroup[BaseException]) -> BaseException | None:
    """The first error that says itself what happened, of those that ended tasks together."""
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            if (found := _known(error)) is not None:
                return found
        elif isinstance(error, SprawlError | BrokenPipeError):
            return error
    return None


def discard_stdout() -> int:
    """Discard further output after a broken pipe, and return the exit status for that case."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return exits.OK


def _terminate() -> None:
    """SIGTERM ends a command as an interrupt does."""
    for task in asyncio.all_tasks():
        task.cancel()
