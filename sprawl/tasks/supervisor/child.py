"""The main module of a worker process. Its arguments are its settings and three file descriptors."""

import asyncio
import faulthandler
import fcntl
import math
import os
import select
import signal
import socket
import sys
from collections.abc import Callable
from functools import partial

import msgspec

from sprawl.client.background import new_event_loop
from sprawl.client.stop_signals import on_stop_signal
from sprawl.client.worker import Worker
from sprawl.errors import SprawlError
from sprawl.tasks.supervisor.channel import (
    Channel,
    Cleared,
    Drain,
    Failed,
    Interrupt,
    Settings,
    Suspect,
    encode_message,
)
from sprawl.tasks.supervisor.journal import Journal
from sprawl.tasks.supervisor.loading import StartError, configure_logging, load_application
from sprawl.tasks.supervisor.monitor import Monitor, peak_bytes
from sprawl.util.decoding import prepared


def main(encoded_settings: str, *descriptors: str) -> None:
    """Run tasks until the supervisor ends this process."""
    connection, journal, lifeline = numbers = [*map(int, descriptors)]
    for number in numbers:
        os.set_inheritable(number, False)
    _end_with_supervisor(lifeline)
    faulthandler.enable()
    settings = msgspec.json.decode(encoded_settings, type=prepared(Settings))
    with socket.socket(fileno=connection) as supervisor:
        try:
            worker = _create_worker(settings)
            work = _serve(worker, settings, Journal(journal), supervisor.dup())
            asyncio.run(work, loop_factory=new_event_loop)
        except (StartError, SprawlError) as error:
            supervisor.setblocking(True)
            supervisor.sendall(encode_message(Failed(str(error)[-10_000:])))
            sys.exit(1)


def _end_with_supervisor(lifeline: int) -> None:
    """Make Linux kill this process group when the supervisor's end of a pipe closes.

    That needs no GIL, and includes the subprocesses of tasks. Elsewhere, ``_receive_commands`` does it.
    """
    if sys.platform == "linux":
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    if select.select([lifeline], [], [], 0)[0]:
        sys.exit(1)


def _create_worker(settings: Settings) -> Worker:
    app = load_application(settings.application)
    configure_logging(settings.log_level)
    if settings.max_memory and peak_bytes() > settings.max_memory:
        raise StartError(
            f"a process needs {peak_bytes() >> 20} MiB to import {settings.application}, "
            "which is above --max-memory"
        )
    try:
        # The supervisor enforces the deadlines of a drain.
        return app.async_worker(
            settings.queues, concurrency=settings.concurrency, drain_timeout_s=math.inf
        )
    except TypeError as error:
        raise StartError(str(error)) from error


async def _serve(
    worker: Worker, settings: Settings, journal: Journal, connection: socket.socket
) -> None:
    loop, channel = asyncio.get_running_loop(), await Channel.open(connection)
    monitor = Monitor(worker, settings, journal, channel)

    def drain() -> None:
        worker.stop()
        monitor.gate.close()

    monitor.write_snapshot()
    running = asyncio.create_task(worker.run(handle_signals=False))
    helpers = [
        asyncio.create_task(monitor.watch()),
        asyncio.create_task(_receive_commands(channel, monitor, drain, running.cancel)),
    ]
    # A service manager may signal every process. A second signal is the supervisor's to handle.
    with on_stop_signal(partial(loop.call_soon_threadsafe, drain)):
        await asyncio.wait([running])
    monitor.write_snapshot()
    for helper in helpers:
        helper.cancel()
    channel.close()
    if not running.cancelled():
        running.result()


async def _receive_commands(
    channel: Channel, monitor: Monitor, drain: Callable[[], object], interrupt: Callable[[], object]
) -> None:
    async for message in channel.receive():
        match message:
            case Drain():
                drain()
            case Interrupt():
                interrupt()
            case Suspect():
                monitor.suspects[message.subscription, message.message_id] = message.limit
            case Cleared():
                monitor.suspects.pop((message.subscription, message.message_id), None)
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
