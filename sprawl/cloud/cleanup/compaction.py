"""Remove obsolete rows from the bucket's segments, and keep each node's cloud totals in step."""

import logging
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Final

from sprawl._native import Engine
from sprawl.cloud.cleanup.restorable_ends import RestorableEnds
from sprawl.cloud.cleanup.revisions import Obsolete, ReviseSegment, Revisions
from sprawl.cloud.plan.interfaces import Peers
from sprawl.common.native_types import CompactedPartition
from sprawl.errors import LogDamaged, ObjectArchived, ObjectNotFound
from sprawl.limits import MIB
from sprawl.log.catalogue.engine_totals import CloudRecounter
from sprawl.log.catalogue.manifest_records import original_key
from sprawl.log.catalogue.segments import Catalogue, CloudRange
from sprawl.log.compaction.plan import Plan, require_page
from sprawl.log.store.read_pool import RunInPool

_log: Final = logging.getLogger("sprawl.log")
_REQUEST_BYTES: Final = 8 * MIB

_Ranges = list[tuple[CompactedPartition, CloudRange]]


class SegmentRewriter:
    """Finds the obsolete rows of the partitions that this node leads. The coordinator removes them."""

    def __init__(
        self,
        engine: Engine,
        catalogue: Catalogue,
        revisions: Revisions,
        run: RunInPool,
        *,
        peers: Callable[[], Peers | None],
        is_writable: Callable[[], bool],
        skipped_partitions: Container[tuple[int, int]],
        restorable_ends: RestorableEnds,
    ) -> None:
        self._restorable_ends: Final = restorable_ends
        self._skipped_partitions: Final = skipped_partitions
        self._engine: Final = engine
        self._catalogue: Final = catalogue
        self._revisions: Final = revisions
        self._run_in_pool: Final = run
        self._peers: Final = peers
        self._is_writable: Final = is_writable
        self._recounter: Final = CloudRecounter(engine, catalogue, run)

    async def prepare(
        self,
        partitions: Sequence[CompactedPartition],
        *,
        is_requested: bool,  # noqa: ARG002 - ``Preparation`` has advanced the point for a request
    ) -> list[CompactedPartition]:
        """Limit ``partitions`` to the bucket, so that a restore from it has every key."""
        await self._recount_cloud_totals(partitions)
        if not self._is_writable():
            return []
        await self._revisions.recover()
        led = set(self._engine.led_slots())
        uploaded = [
            one._replace(end=min(one.end, one.cloud_end))
            for one in partitions
            if one.cloud_end and one.slots[0] in led and one.id not in self._skipped_partitions
        ]
        return await self._restorable_ends.limit(uploaded)

    async def rewrite(self, plan: Plan) -> None:
        """Rewrite the segments with obsolete rows. Corrupt ones are left alone."""
        await self._restorable_ends.store_point(plan.partitions)
        for key, ranges in (
            await self._run_in_pool(partial(self._ranges_by_segment, plan))
        ).items():
            try:
                await self._rewrite_segment(ranges, plan)
            except (LogDamaged, ObjectArchived, ObjectNotFound) as error:
                _log.warning("cannot compact segment %s: %s", key, error.detail)
        await self._recount_cloud_totals(plan.list_partitions())

    def _ranges_by_segment(self, plan: Plan) -> dict[str, _Ranges]:
        segments: dict[str, _Ranges] = {}
        for partition in plan.partitions.values():
            for found in self._catalogue.ranges(
                partition.slots[0], *partition.id, partition.start_offset
            ):
                if found.first < partition.end:
                    segments.setdefault(original_key(found.key), []).append((partition, found))
        return segments

    async def _rewrite_segment(self, ranges: _Ranges, plan: Plan) -> None:
        obsolete: Obsolete = []
        for partition, found in ranges:
            offset, end = found.first, min(found.last + 1, partition.end)
            while offset < end:
                page = await require_page(plan.read, partition.id, offset, end)
                offsets = await self._run_in_pool(
                    partial(plan.index.obsolete_offsets, page, offset, end)
                )
                obsolete.append((partition.id, offsets))
                offset = page.end
        count = sum(len(offsets) for _, offsets in obsolete) // 8
        if plan.is_worthwhile(count, sum(found.records for _, found in ranges)):
            await self._replace_segment(ranges[0][1].key, obsolete, plan)

    async def _replace_segment(self, key: str, obsolete: Obsolete, plan: Plan) -> None:
        peers = self._peers()
        if peers is None or not peers.is_remote(0):
            await self._revisions.replace(key, obsolete, plan.require_current)
            return
        first = size = 0
        for end, (_, offsets) in enumerate(obsolete, 1):
            size += len(offsets)
            if size >= _REQUEST_BYTES or end == len(obsolete):
                plan.require_current()
                await peers.call_coordinator(ReviseSegment(key, obsolete[first:end]))
                first, size = end, 0

    async def _recount_cloud_totals(self, partitions: Sequence[CompactedPartition]) -> None:
        await self._recounter.recount(
            {(one.slots[0], *one.id): (one.start_offset, one.cloud_end) for one in partitions}
        )
