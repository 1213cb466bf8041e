"""Measure the reclaimable bytes of the segments in this node's catalogue, for ``/v1/tiers``."""

import asyncio
import logging
from typing import Final

from sprawl.cloud.commit.usage_tracking import SettledVersions, refresh_usage
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.errors import SprawlError

_log: Final = logging.getLogger("sprawl.log")
_WAIT_S: Final = 0.5
# A result is reused for this multiple of the time that it took to compute.
_REUSE_FACTOR: Final = 20


class UsageMeter:
    """Refreshes the usage of the segments on demand."""

    def __init__(self, log: LocalLog) -> None:
        self._local_log: Final = log
        self._settled_versions: Final[SettledVersions] = {}
        self._valid_until_s = 0.0
        self._task: asyncio.Task[None] | None = None

    async def reclaimable_bytes(self) -> int:
        """Return the bytes of removed messages. If the refresh is slow, do not wait for it."""
        if self._task is None and asyncio.get_running_loop().time() >= self._valid_until_s:
            self._task = asyncio.create_task(self._measure(), name="cloud.usage")
        if self._task is not None:
            await asyncio.wait([self._task], timeout=_WAIT_S)
        return self._local_log.catalogue.totals.reclaimable_bytes

    def stop(self) -> None:
        """Cancel the refresh in progress."""
        if self._task is not None:
            self._task.cancel()

    async def _measure(self) -> None:
        clock = asyncio.get_running_loop().time
        started_s = clock()
        try:
            await refresh_usage(self._local_log, self._settled_versions)
        except SprawlError as error:
            _log.warning("cannot measure the reclaimable bytes in the bucket: %s", error.detail)
        finally:
            self._task = None
            self._valid_until_s = clock() + _REUSE_FACTOR * (clock() - started_s)
