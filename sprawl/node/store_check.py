"""Check the object store before the node starts serving.

The check modifies neither the data directory nor an existing bucket. An unreachable store delays
startup by at most ``CLOUD_REACH_TIMEOUT_S`` and an unresponsive one by ``CLOUD_ACCESS_CHECK_TIMEOUT_S``;
``CloudTier.open`` then retries.
"""

import asyncio
import socket
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Final
from urllib.parse import urlsplit

from sprawl.cloud.fencing.history import ForeignPrefix, check_before_start
from sprawl.cloud.store.client import WORK_MODULE, RemoteStore
from sprawl.cloud.store.location import StoreLocation
from sprawl.errors import LogDamaged, SprawlError, StartError, StoreRefused, StoreUnreachable
from sprawl.limits import CLOUD_ACCESS_CHECK_TIMEOUT_S, CLOUD_OPEN_TIMEOUT_S, CLOUD_REACH_TIMEOUT_S
from sprawl.log.catalogue.bucket_identity import BucketIdentity, read_bucket_identity
from sprawl.node.data.directory import inspect_directory
from sprawl.node.object_store import object_store
from sprawl.node.platform import HOST, Platform
from sprawl.node.tasks import Tasks
from sprawl.settings import Settings
from sprawl.system.clock import Clock
from sprawl.worker.heap import RETAINING_HEAP
from sprawl.worker.host import Worker
from sprawl.worker.work import FULL


class StoreCheck:
    """Checks the object store in a worker process before the node starts serving.

    Create it on a running loop and ``stop`` it on exit.
    """

    def __init__(self, settings: Settings, clock: Clock, platform: Platform = HOST) -> None:
        self._settings = settings
        self._worker_tasks: list[asyncio.Task[None]] = []
        self._worker: Final = platform.new_worker(
            WORK_MODULE, spawn=self._spawn, clock=clock, share=FULL, environment=RETAINING_HEAP
        )
        self._check_task = asyncio.create_task(self._check(), name="node.first-contact")

    async def wait(self) -> None:
        """Wait until the check passes or the store proves to be unavailable.

        Raises StoreRefused for invalid credentials or names, StartError if the bucket belongs to
        another log, and the errors of ``open_directory``.
        """
        try:
            await self._check_task
        except StoreRefused, StartError, LogDamaged:
            raise
        except SprawlError, TimeoutError:
            # The store is unavailable. ``CloudTier.open`` retries and logs the outage.
            return

    def take_worker(self, tasks: Tasks) -> Worker:
        """Return the worker for the cloud tier, and have ``tasks`` supervise it."""
        for task in self._worker_tasks:
            tasks.adopt(task)
        return self._worker

    async def stop(self) -> None:
        """Stop the worker process, even after ``take_worker``. Idempotent."""
        self._check_task.cancel()
        await self._worker.stop()

    async def _check(self) -> None:
        settings = self._settings
        with inspect_directory(settings.directory, settings.bind_port) as (path, cluster_id):
            identity = (
                read_bucket_identity(path) if cluster_id else BucketIdentity("", has_segments=False)
            )
        place = object_store(settings)
        store = RemoteStore(
            self._worker,
            place,
            timeout_s=CLOUD_OPEN_TIMEOUT_S,
            upload_bytes_per_s=settings.cloud_upload_rate,
        )
        # Worker startup does not count against the store's timeout. If the store is unreachable,
        # the wait ends early and the worker keeps starting.
        await asyncio.gather(reach(place), store.load())
        async with asyncio.timeout(CLOUD_ACCESS_CHECK_TIMEOUT_S):
            try:
                await check_before_start(store, cluster_id, identity)
            except ForeignPrefix:
                if not settings.start_fenced:
                    raise

    def _spawn(self, name: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=name)
        self._worker_tasks.append(task)
        return task


async def reach(place: StoreLocation) -> None:
    """Raise StoreUnreachable unless the store is a folder, or it or its proxy accepts TCP."""
    if place.folder:
        return
    url = urlsplit((place.proxy or place).url)
    address = url.hostname, url.port or (443 if url.scheme == "https" else 80)
    connected: Future[None] = Future()
    connected.set_running_or_notify_cancel()

    def connect() -> None:
        try:
            socket.create_connection(address, CLOUD_REACH_TIMEOUT_S).close()
        except OSError as error:
            connected.set_exception(error)
        else:
            connected.set_result(None)

    # Use a daemon thread: DNS can hang, and the loop waits for its own resolver when it closes.
    threading.Thread(target=connect, name="node.reach", daemon=True).start()
    try:
        async with asyncio.timeout(CLOUD_REACH_TIMEOUT_S):
            await asyncio.wrap_future(connected)
    except OSError as error:
        raise StoreUnreachable(f"cannot connect to {url.geturl()}: {error}") from error
