"""Redirect the public functions through which Python libraries reach the operating system.

With these, the blocking helpers of other tests, and ``sprawlctl``, work in a simulation unchanged.
The changes are never undone, because each run has its own process.
"""

import asyncio
import os
import random
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from stat import S_ISDIR
from typing import Any, Final, NoReturn

import httpx
import uvloop

from sprawl.system import portable
from tests.simulation import http
from tests.simulation.loop import Loop
from tests.simulation.network import BlockingSocket, Network
from tests.simulation.scheduler import Process, Scheduler

_POOL_LATENCY_NS: Final = 500_000
# A file system of 256 GiB that is half full.
_FILE_SYSTEM: Final = os.statvfs_result((4_096, 4_096, 1 << 26, *[1 << 25] * 5, 0, 255))


def redirect(network: Network, folder: Path) -> None:
    """Redirect the libraries. The nodes' data directories are in ``folder``."""
    scheduler, test = network.scheduler, Process("test", is_node=False)

    def create_connection(address: tuple[str, int], timeout: Any = None, *_: Any, **__: Any) -> Any:
        transport = network.connect(test, address[0], int(address[1]))
        return BlockingSocket(transport, scheduler, timeout)

    def new_loop() -> Loop:
        return Loop(network, Process("client", is_node=False))

    random.seed(scheduler.random.random())
    time.sleep = scheduler.run
    socket.create_connection = create_connection
    socket.socket.connect = socket.socket.connect_ex = socket.socket.bind = _reject_real_socket
    socket.gethostname = lambda: "simulation"
    os.statvfs = os.fstatvfs = lambda _: _FILE_SYSTEM
    # asyncio.run() looks the function up in asyncio.events.
    asyncio.new_event_loop = asyncio.events.new_event_loop = uvloop.new_event_loop = new_loop
    threading.Thread.start = _reject_real_thread
    _redirect_pools(scheduler)
    _number_directories(folder)
    os.rename, os.replace = (_reporting_renames(one, scheduler) for one in (os.rename, os.replace))
    portable.boot_id = lambda: "simulation"
    transports = http.Transport
    httpx.HTTPTransport.__init__ = transports.__init__
    httpx.HTTPTransport.handle_request = transports.handle_request
    httpx.HTTPTransport.close = transports.close
    httpx.HTTPTransport.__enter__ = httpx.BaseTransport.__enter__
    httpx.HTTPTransport.__exit__ = httpx.BaseTransport.__exit__


def _redirect_pools(scheduler: Scheduler) -> None:
    """Run a pool's work as a later event if an event loop submits it, and otherwise at once."""

    def submit(_pool: ThreadPoolExecutor, work: Any, /, *arguments: Any, **options: Any) -> Any:
        future: Future[Any] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    result = work(*arguments, **options)
                except BaseException as error:  # noqa: BLE001 # the future passes it on
                    future.set_exception(error)
                else:
                    future.set_result(result)

        if scheduler.current is None or scheduler.is_off_loop:
            run()
        else:
            delay_ns = scheduler.draw_delay_ns(_POOL_LATENCY_NS)
            scheduler.after(delay_ns, scheduler.current, scheduler.run_off_loop, run)
        return future

    ThreadPoolExecutor.submit = submit


def _reporting_renames(rename: Callable[..., None], scheduler: Scheduler) -> Callable[..., None]:
    def rename_and_report(*arguments: Any, **options: Any) -> None:
        rename(*arguments, **options)
        if scheduler.current is not None:
            scheduler.current.on_rename()

    return rename_and_report


def _number_directories(folder: Path) -> None:
    """Replace the inode numbers of the data directories, which a node writes to the bucket."""
    stat, numbers = Path.stat, dict[int, int]()

    def numbered_stat(path: Path, **options: Any) -> os.stat_result:
        found = stat(path, **options)
        if not S_ISDIR(found.st_mode) or path.parent != folder:
            return found
        return os.stat_result((found[0], numbers.setdefault(found[1], len(numbers)), 0, *found[3:]))

    Path.stat = numbered_stat


def _reject_real_socket(*_: object) -> NoReturn:
    raise AssertionError("a simulation must not use a real socket")


def _reject_real_thread(thread: threading.Thread) -> None:
    # That thread only calls malloc_trim.
    assert thread.name == "worker-trim", f"thread {thread.name} is not simulated; see Platform"
