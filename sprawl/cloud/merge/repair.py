"""Apply the bucket's finished merges to a log that lacks them.

That is an older copy of the log, or one in which only a lagging replica of a slot has survived. If
the log also lacks a merge's last inputs, it assigns their offsets again. The outputs are then
trimmed: rewritten as a new build that ends where the log's inputs end.

The rows that a trim omits stay in the trash for a day. An old copy of the log that lacks some
inputs of a merge cannot take the bucket over, but it can fork.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.covers import list_covered
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_requests import DescribeParts, SlotParts
from sprawl.cloud.merge.committer import MergeCommitter
from sprawl.cloud.merge.staging import stage_trimmed
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    MANIFESTS_PREFIX,
    build_name,
    first_part,
    is_merge_record_key,
    locate_objects,
    manifest_key,
    object_day,
    object_name,
    part_number,
)
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import LogDamaged, ObjectArchived, ObjectNotFound, Unavailable
from sprawl.log.catalogue.manifest_records import original_key
from sprawl.util.concurrency import map_concurrently

_log: Final = logging.getLogger("sprawl.log")


class MergeRepair:
    """Points slots from the inputs of merges to their outputs, on the coordinator."""

    def __init__(
        self,
        log: LocalLog,
        recorder: Recorder,
        committer: MergeCommitter,
        *,
        owner_epoch: Callable[[], int | None],
    ) -> None:
        self.lock: Final = asyncio.Lock()
        """Held during a repair or a merge. The worker has only one merge plan."""
        self._owner_epoch: Final = owner_epoch
        self._local_log: Final = log
        self._recorder: Final = recorder
        self._prefix: Final = recorder.prefix
        self._committer: Final = committer
        self._pending_days: Final[set[str]] = set()

    async def schedule(self, keys: Collection[str], epoch: int | None) -> set[str]:
        """Schedule the repair of the merged builds among ``keys`` that a slot has missed.

        Return their names. They have the only copy of that slot's rows, and must not be deleted.
        """
        segments = (key for key in sorted(keys) if key.startswith(DATA_PREFIX) and object_name(key))
        missed, checked = set[str](), set[str]()
        for key in segments:
            if first_part(build := build_name(key)) and build not in checked:
                with suppress(LogDamaged, ObjectArchived, ObjectNotFound):
                    if await self._missing_inputs(await self._prefix.manifest(key), epoch):
                        missed.add(build)
                        self._pending_days.add(object_day(key))
                    checked.add(build)
        return missed

    async def repair_day(self, day: str, epoch: int) -> bool:
        """Repair a day now. Return False if that must be repeated. Raises SprawlError."""
        async with self.lock:
            self._pending_days.add(day)
            await self._repair_pending(epoch)
            return day not in self._pending_days

    async def repair_scheduled(self, epoch: int) -> None:
        """Run the scheduled repairs. Raises SprawlError."""
        async with self.lock:
            await self._repair_pending(epoch)

    def require_writable(self, epoch: int) -> None:
        """Raise Unavailable unless this node may still write merges in ``epoch``."""
        if self._owner_epoch() != epoch:
            raise Unavailable("this node may no longer write to the bucket", retry_after_s=1)

    async def _repair_pending(self, epoch: int) -> None:
        if not (days := set(self._pending_days)):
            return
        async with self._recorder.maintenance(epoch):
            # A build can have segments in any number of days.
            stored = {info.key for info in await self._prefix.build_objects(None)}
        if records := list(filter(is_merge_record_key, stored)):
            # The next pass finishes these merges first.
            await self._recorder.begin_upload(records)
            return
        originals = set(map(original_key, stored))
        async for outputs in self._merged_builds(stored, days):
            missing = await self._missing_inputs(outputs[0], epoch)
            inputs = [key for key in missing if original_key(key) not in originals]
            try:
                if inputs and not await self._repair(inputs, outputs, epoch):
                    days = days.difference(object_day(one.key) for one in outputs)
            except (LogDamaged, ObjectArchived, ObjectNotFound) as error:
                _log.warning("cannot repeat the merge into %s: %s", outputs[0].key, error.detail)
        self._pending_days.difference_update(days)

    async def prepare_fork(
        self, target: Prefix, epoch: int | None, require_writable: Callable[[], None]
    ) -> None:
        """Apply the merges that are partly applied, or whose inputs have left the trash.

        Trimmed outputs are staged in the trash of ``target``. The current prefix is not changed.
        """
        stored = {info.key for info in await self._prefix.objects()}
        located = locate_objects(stored)
        days = set(map(object_day, await self._recorder.inventory.referenced(None, epoch)))
        async for outputs in self._merged_builds(stored, days):
            build = build_name(outputs[0].key)
            report = await list_covered(self._recorder.leaders, outputs[0].covers, epoch)
            applied = {key for key in report.segments if build_name(key) == build}
            # This includes the trimmed outputs of an interrupted fork.
            missing = {
                key
                for key in set(report.segments) - applied
                if key not in located or manifest_key(key) not in located
            }
            inputs = _inputs_among(report.segments, outputs[0]) | missing
            if not (missing or (applied and inputs)):
                continue
            parts = await self._describe(inputs | applied, outputs[0], epoch)
            empty = {slot: SlotParts() for slot, *_ in outputs[0].covers}
            if not (lagging := _lagging_slots(empty | parts, outputs[0])):
                stale = {slot: one for slot, one in parts.items() if inputs.issuperset(one.keys)}
                await self._committer.install(_keys_by_slot(stale), outputs, epoch)
            elif trimmed := await stage_trimmed(
                self._local_log,
                self._prefix,
                outputs,
                lagging,
                target=target,
                first_part=max(outputs[0].part[1], max(map(part_number, inputs)) + 1),
                require_writable=require_writable,
            ):
                await self._committer.install(_keys_by_slot(parts), trimmed, epoch)

    async def _repair(
        self, inputs: Collection[str], outputs: Sequence[SegmentManifest], epoch: int
    ) -> bool:
        """Replace ``inputs``. Return False if ``outputs`` change meanwhile."""
        if not await self._committer.are_unchanged(outputs, epoch):
            raise ObjectNotFound("one of its segments is missing or is being replaced")
        parts = await self._describe(inputs, outputs[0], epoch)
        lagging = _lagging_slots(parts, outputs[0])
        _log.warning(
            "repeating the merge into %s in %d slots, of which %d lack its last uploads",
            outputs[0].key,
            len(parts),
            len(lagging),
        )
        if not lagging:
            async with self._recorder.maintenance(epoch):
                if is_current := await self._committer.are_unchanged(outputs, epoch):
                    await self._committer.install(_keys_by_slot(parts), outputs, epoch)
                return is_current
        await self._recorder.ownership.acquire()
        trimmed = await stage_trimmed(
            self._local_log,
            self._prefix,
            outputs,
            lagging,
            target=self._prefix,
            first_part=outputs[0].part[1],
            require_writable=partial(self.require_writable, epoch),
        )
        return not trimmed or await self._committer.commit(
            outputs, trimmed, epoch, stale_keys=_keys_by_slot(parts)
        )

    async def _missing_inputs(self, output: SegmentManifest, epoch: int | None) -> list[str]:
        """Return the inputs of a merge that slots reference, although they have left the bucket."""
        report = await list_covered(self._recorder.leaders, output.covers, epoch)
        inputs = sorted(_inputs_among(report.segments, output))
        found = await map_concurrently(self._prefix.has, inputs)
        return [key for key, exists in zip(inputs, found, strict=True) if not exists]

    async def _describe(
        self, keys: Collection[str], output: SegmentManifest, epoch: int | None
    ) -> dict[int, SlotParts]:
        """Return what each slot of a merge has in the segments ``keys``, within its cover."""
        ranges = {slot: (first, last) for slot, _, first, last in output.covers}
        request = DescribeParts(sorted(keys), ranges)
        return (await self._recorder.leaders.require(request, epoch, ranges)).parts

    async def _merged_builds(
        self, stored: Collection[str], days: set[str]
    ) -> AsyncIterator[list[SegmentManifest]]:
        """Yield the newest manifests of each committed merged build with a segment in ``days``.

        ``stored`` has the objects of all days.
        """
        newest: dict[str, dict[str, str]] = {}
        names = set(map(object_name, stored))
        for key in sorted(stored):
            if key.startswith(DATA_PREFIX) and object_name(key) and manifest_key(key) in stored:
                newest.setdefault(build_name(key), {})[original_key(key)] = key
        incomplete = _incomplete_builds(stored)
        for build in sorted(filter(first_part, (newest.keys() & names) - incomplete)):
            if days.isdisjoint(map(object_day, keys := newest[build].values())):
                continue
            try:
                outputs = await map_concurrently(self._prefix.manifest, keys)
            except (LogDamaged, ObjectArchived, ObjectNotFound) as error:
                _log.warning("cannot check the merged build %s: %s", build, error.detail)
                continue
            yield outputs


def _incomplete_builds(stored: Collection[str]) -> set[str]:
    """Return the builds in which a segment lacks its file or its manifest. Retention removes both."""
    files, manifests = (
        {
            original_key(object_name(key))
            for key in stored
            if key.startswith(prefix) and not is_merge_record_key(key)
        }
        for prefix in (DATA_PREFIX, MANIFESTS_PREFIX)
    )
    return {name.partition("-")[0] for name in files ^ manifests}


def _inputs_among(covered: Sequence[str], output: SegmentManifest) -> set[str]:
    """Omit the segments of this merge, and of later ones, from those within its covers."""
    own = first_part(build_name(output.key))
    return {key for key in covered if first_part(build_name(key)) < own}


def _lagging_slots(parts: Mapping[int, SlotParts], output: SegmentManifest) -> dict[int, SlotParts]:
    """Select the slots whose parts end before the merge does."""
    lasts = {slot: last for slot, _, _, last in output.covers}
    return {slot: one for slot, one in parts.items() if one.last_sequence < lasts[slot]}


def _keys_by_slot(parts: Mapping[int, SlotParts]) -> dict[int, list[str]]:
    return {slot: one.keys for slot, one in parts.items()}
