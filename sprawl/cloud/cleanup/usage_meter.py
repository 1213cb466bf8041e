"""Measure the reclaimable bytes of the segments in this node's catalogue, for ``/v1/tiers``."""

import asyncio
import logging
from typing import Final

from sprawl.cloud.commit.segment_usage import merge_usages, scan_usage
from sprawl.cloud.commit.slot_requests import SegmentUsage
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.errors import SprawlError
from sprawl.limits import SLOTS_COUNT

_log: Final = logging.getLogger("sprawl.log")
_WAIT_S: Final = 0.5
# A result is reused for this multiple of the time that it took to compute.
_REUSE_FACTOR: Final = 20


class UsageMeter:
    """Scans the catalogue on demand, one scan at a time."""

    def __init__(self, log: LocalLog) -> None:
        self._local_log: Final = log
        self._reclaimable_by_key: dict[str, int] = {}
        self._valid_until_s = 0.0
        self._task: asyncio.Task[None] | None = None

    async def reclaimable_bytes(self) -> int:
        """Return the bytes of removed messages. If the scan is slow, use the previous one."""
        if self._task is None and asyncio.get_running_loop().time() >= self._valid_until_s:
            self._task = asyncio.create_task(self._measure(), name="cloud.usage")
        if self._task is not None:
            await asyncio.wait([self._task], timeout=_WAIT_S)
        if not (sizes := self._reclaimable_by_key):
            return 0
        keys = await asyncio.to_thread(self._local_log.catalogue.segment_keys)
        return sum(sizes.get(key, 0) for key in keys)

    def stop(self) -> None:
        """Cancel the scan in progress."""
        if self._task is not None:
            self._task.cancel()

    async def _measure(self) -> None:
        clock = asyncio.get_running_loop().time
        started_s, slots, usages = clock(), range(SLOTS_COUNT), list[SegmentUsage]()
        try:
            while slots:
                report = await asyncio.to_thread(scan_usage, self._local_log, slots)
                slots = slots[len(report.slots) :]
                usages += report.usages
            self._reclaimable_by_key = await asyncio.to_thread(_reclaimable_by_key, usages)
        except SprawlError as error:
            _log.warning("cannot measure the reclaimable bytes in the bucket: %s", error.detail)
        finally:
            self._task = None
            self._valid_until_s = clock() + _REUSE_FACTOR * (clock() - started_s)


def _reclaimable_by_key(usages: list[SegmentUsage]) -> dict[str, int]:
    return {one.key: one.reclaimable_bytes for one in merge_usages(usages) if one.removals}
