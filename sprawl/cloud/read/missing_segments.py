"""Tell a segment that was replaced or has expired from one that is lost."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.errors import Unavailable
from sprawl.limits import CLOUD_MANIFEST_APPLY_S
from sprawl.log.read.pages import CloudReadRequest


class MissingSegments:
    """Compares a segment that a read did not find with the log. See ``ReadRepair.request``."""

    def __init__(
        self, log: LocalLog, request_repair: Callable[[SegmentManifest], Awaitable[bool]]
    ) -> None:
        self._request_repair: Final = request_repair
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._catalogue: Final = log.catalogue
        self._now_ns: Final = log.now_ns

    async def require_current(self, cold: CloudReadRequest) -> None:
        """Raise Unavailable if a missing segment was replaced, so that the read is retried."""
        await self._apply_replacements()
        if await asyncio.to_thread(self._is_referenced, cold):
            if not await self._request_repair(SegmentManifest(cold.found.manifest_part)):
                return
            await self._apply_replacements()
        raise Unavailable(f"{cold.found.key} has been replaced", retry_after_s=1)

    def _is_referenced(self, cold: CloudReadRequest) -> bool:
        ((slot, *_),) = SegmentManifest(cold.found.manifest_part).covers
        found = self._catalogue.find(slot, *cold.request.partition_id, cold.found.last, 0)
        return found is not None and found.key == cold.found.key

    async def _apply_replacements(self) -> None:
        """Seal a replica's window, which applies the manifest records in it."""
        if not self._disk.is_replica:
            return
        try:
            await asyncio.wait_for(self._disk.seal_until_now(), CLOUD_MANIFEST_APPLY_S)
        except TimeoutError:
            raise Unavailable("this replica is still catching up", retry_after_s=1) from None

    def skip_expired(self, cold: CloudReadRequest) -> bool:
        """Advance the log start offset past a missing range if it and all older data has expired.

        The coordinator can delete an expired segment before this node applies the deletion. Return
        False if the range should still exist.
        """
        topic_id, partition = cold.request.partition_id
        manifest = SegmentManifest(cold.found.manifest_part)
        ((slot, *_),) = manifest.covers
        now_ns = self._now_ns()
        for found in self._catalogue.retained_ranges(self._engine, slot, topic_id, partition):
            if found.first > cold.found.last:
                break
            if not 0 < self._engine.clock.kept_until(found.oldest_ns, found.expiry_ns) < now_ns:
                return False
        self._engine.retention.skip_cloud_ranges(manifest.spans(topic_id, partition))
        return True
