"""The object store is asked before anything of a start can be seen.

In: settings of a cloud tier that is on. Out: a refusal, or the worker process for the cloud tier.
Invariants: nothing is changed in the data directory or in a bucket that is there; a store that is away holds a start
up for at most ``CLOUD_REACH_TIMEOUT_S``, one that says nothing for ``CLOUD_LOOK_TIMEOUT_S``, and
``CloudTier.open`` asks it again. Source: docs/design/node.md, Order.
"""

import asyncio
import os
import random
import socket
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Final
from urllib.parse import urlsplit

from sprawl.clock import Clock
from sprawl.errors import LogDamaged, SprawlError, StartError, StoreRefused, StoreUnreachable
from sprawl.limits import CLOUD_LOOK_TIMEOUT_S, CLOUD_OPEN_TIMEOUT_S, CLOUD_REACH_TIMEOUT_S
from sprawl.log.catalogue import Claim, claim_of
from sprawl.log.cloud.history import check_before_start
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.remote import WORK_MODULE, RemoteStore
from sprawl.node.directory import looked_at
from sprawl.node.object_store import object_store
from sprawl.node.tasks import Tasks
from sprawl.settings import Settings
from sprawl.worker.host import Worker


class FirstContact:
    """Made on the loop, which has to run for it; ``require_agreement`` once, ``stop`` at the end."""

    def __init__(self, settings: Settings, clock: Clock) -> None:
        self._settings = settings
        self._lives: list[asyncio.Task[None]] = []
        self._worker: Final = Worker(
            [WORK_MODULE],
            spawn=self._spawn,
            clock=clock,
            rng=random.Random(os.urandom(8)),  # noqa: S311 # jitter
        )
        self._asking = asyncio.create_task(self._ask(), name="node.first-contact")

    async def require_agreement(self) -> None:
        """Returns when the store agrees, or did not say anything in time.

        Raises StoreRefused for keys and names, StartError for a bucket that is not this log's, and
        what ``open_directory`` would raise.
        """
        try:
            await self._asking
        except (StoreRefused, StartError, LogDamaged):
            raise
        except (SprawlError, TimeoutError):
            # It is away: ``CloudTier.open`` asks again, and tells of it.
            return

    def hand_over(self, tasks: Tasks) -> Worker:
        """The worker process, for the cloud tier; from now on the node is told when its task dies."""
        for life in self._lives:
            tasks.adopt(life)
        return self._worker

    async def stop(self) -> None:
        """Ends the worker process, whoever has it; twice does nothing."""
        self._asking.cancel()
        await self._worker.stop()

    async def _ask(self) -> None:
        settings = self._settings
        with looked_at(settings.directory, settings.bind_port) as (path, cluster_id):
            claim = claim_of(path) if cluster_id else Claim("", has_segments=False)
        place = object_store(settings)
        store = RemoteStore(
            self._worker,
            place,
            timeout_s=CLOUD_OPEN_TIMEOUT_S,
            upload_bytes_per_s=settings.cloud_upload_rate,
        )
        # How long our own process takes to start is not the store's fault. One that is away ends the
        # wait for both, and the process goes on starting.
        await asyncio.gather(reach(place), store.load())
        async with asyncio.timeout(CLOUD_LOOK_TIMEOUT_S):
            await check_before_start(store, cluster_id, claim)

    def _spawn(self, name: str, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        life = asyncio.create_task(work, name=name)
        self._lives.append(life)
        return life


async def reach(place: StorePlace) -> None:
    """Returns when somebody takes a connection there, for a folder at once. Raises StoreUnreachable."""
    if place.folder:
        return
    url = urlsplit(place.shown)
    address = url.hostname, url.port or (443 if place.is_secure else 80)
    taken: Future[None] = Future()
    taken.set_running_or_notify_cancel()

    def connect() -> None:
        try:
            socket.create_connection(address, CLOUD_REACH_TIMEOUT_S).close()
        except OSError as error:
            taken.set_exception(error)
        else:
            taken.set_result(None)

    # A name server may say nothing for long. The loop would wait for its own look-up before it
    # closes; nothing waits for this thread.
    threading.Thread(target=connect, name="node.reach", daemon=True).start()
    try:
        async with asyncio.timeout(CLOUD_REACH_TIMEOUT_S):
            await asyncio.wrap_future(taken)
    except OSError as error:
        raise StoreUnreachable(f"nobody takes a connection at {place.shown}: {error}") from error
