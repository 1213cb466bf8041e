"""Run a command's coroutine on a new event loop.

An interrupt cancels the coroutine, lets it clean up, and exits with status 130.
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import wraps
from typing import TYPE_CHECKING, Any

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common.options import nodes_option
from sprawl.client.bounds import TRIES_MAX
from sprawl.client.retry import DEFAULT_TRIES_MAX
from sprawl.errors import SprawlError

if TYPE_CHECKING:
    from sprawl.client import Client


def run(work: Coroutine[Any, Any, int | None], *, fast: bool = False) -> None:
    """Run ``work``, on uvloop if ``fast`` and it is installed. Raise CommandExit for a nonzero status."""
    # Commands report failed publishes themselves.
    logging.getLogger("sprawl.client.producer").addHandler(logging.NullHandler())
    # A command reports an unreachable node within seconds.
    context = copy_context()
    context.run(DEFAULT_TRIES_MAX.set, TRIES_MAX)
    factory = None
    if fast:
        from sprawl.client.background import new_event_loop

        factory = new_event_loop
    try:
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.get_loop().add_signal_handler(signal.SIGTERM, _terminate)
            status = runner.run(work, context=context)
    except KeyboardInterrupt, asyncio.CancelledError:
        raise exits.CommandExit(exits.INTERRUPTED) from None
    except BrokenPipeError:
        raise exits.CommandExit(discard_stdout()) from None
    except BaseExceptionGroup as group:
        known = _first_expected_error(group)
        if known is None:
            raise
        if isinstance(known, BrokenPipeError):
            raise exits.CommandExit(discard_stdout()) from None
        raise known from None
    if status:
        raise exits.CommandExit(status)


def run_with(
    nodes: tuple[str, ...], work: Callable[[Client], Coroutine[Any, Any, int | None]]
) -> None:
    """Run ``work`` with a client connected to ``nodes``."""
    from sprawl.client import Client

    async def connected() -> int | None:
        async with Client(nodes) as client:
            return await work(client)

    run(connected())


def with_client(command: Callable[..., Coroutine[Any, Any, int | None]]) -> Callable[..., None]:
    """Add the options of ``nodes_option``, and run the command with a ``client`` for those nodes."""

    @wraps(command)
    def connect(*, nodes: tuple[str, ...], **options: Any) -> None:
        run_with(nodes, lambda client: command(client=client, **options))

    return nodes_option(connect)


def _first_expected_error(group: BaseExceptionGroup[BaseException]) -> BaseException | None:
    """Return the first error that is reported without a traceback, in a possibly nested group."""
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            if (found := _first_expected_error(error)) is not None:
                return found
        elif isinstance(error, SprawlError | BrokenPipeError | UnicodeEncodeError):
            return error
    return None


def discard_stdout() -> int:
    """Discard further output after a broken pipe, and return the exit status for that case."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return exits.OK


def _terminate() -> None:
    """Cancel all tasks, so that SIGTERM behaves like an interrupt."""
    for task in asyncio.all_tasks():
        task.cancel()
