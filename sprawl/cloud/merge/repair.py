"""Apply the bucket's finished merges to a log that lacks them.

That is an older copy of the log, or one in which only a lagging replica of a slot has survived.
"""

import logging
from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.covers import list_covered
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.merge.committer import MergeCommitter
from sprawl.cloud.store.concurrency import map_concurrently
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    build_name,
    first_part,
    locate_objects,
    manifest_key,
    object_day,
    object_name,
)
from sprawl.errors import InvalidRequest, LogDamaged, ObjectNotFound
from sprawl.log.catalogue.manifest_records import original_key

_log: Final = logging.getLogger("sprawl.log")


class MergeRepair:
    """Points slots from the inputs of merges to their outputs. It does not change the bucket."""

    def __init__(self, recorder: Recorder, committer: MergeCommitter) -> None:
        self._recorder: Final = recorder
        self._committer: Final = committer

    async def repair_slots(
        self, missing: Collection[str], stored: Collection[str], epoch: int | None
    ) -> None:
        """Replace the referenced segments that are ``missing`` from the ``stored`` objects.

        The caller is in ``Recorder.maintenance``.
        """
        async for outputs in self._merged_builds(stored, set(map(object_day, missing))):
            report = await list_covered(self._recorder.leaders, outputs[0].covers, epoch)
            if inputs := _inputs_among(report.segments, outputs).intersection(missing):
                await self._replace(inputs, outputs, epoch)

    async def prepare_fork(self, epoch: int | None) -> None:
        """Apply the merges that are partly applied, or whose inputs have left the trash.

        Raises InvalidRequest if such a merge includes uploads that this log lacks.
        """
        stored = {info.key for info in await self._recorder.prefix.objects()}
        located = locate_objects(stored)
        days = set(map(object_day, await self._recorder.inventory.referenced(None, epoch)))
        async for outputs in self._merged_builds(stored, days):
            key, covers = outputs[0].key, outputs[0].covers
            report = await list_covered(self._recorder.leaders, covers, epoch)
            inputs = _inputs_among(report.segments, outputs)
            if build_name(key) not in map(build_name, report.segments):
                if all(one in located and manifest_key(one) in located for one in inputs):
                    continue
                if any(last not in report.sequences.get(slot, ()) for slot, _, _, last in covers):
                    raise InvalidRequest(
                        f"the bucket's owner has merged this cluster's messages of {object_day(key)} "
                        "with newer ones; use `sprawlctl tier restore`, or keep the rest with "
                        "`sprawlctl backup create --skip-damaged`"
                    )
            if inputs:
                await self._replace(inputs, outputs, epoch)

    async def _merged_builds(
        self, stored: Collection[str], days: set[str]
    ) -> AsyncIterator[list[SegmentManifest]]:
        """Yield the newest manifests of each complete merged build with a segment in ``days``."""
        newest: dict[str, dict[str, str]] = {}
        names = set(map(object_name, stored))
        for key in sorted(stored):
            if key.startswith(DATA_PREFIX) and object_name(key) and manifest_key(key) in stored:
                newest.setdefault(build_name(key), {})[original_key(key)] = key
        for build in sorted(filter(first_part, newest.keys() & names)):
            if days.isdisjoint(map(object_day, keys := newest[build].values())):
                continue
            try:
                outputs = await map_concurrently(self._recorder.prefix.manifest, keys)
            except (LogDamaged, ObjectNotFound) as error:
                _log.warning("cannot check the merged build %s: %s", build, error.detail)
                continue
            # A manifest that was not listed would leave a gap.
            if len(outputs) == outputs[0].part[1] - first_part(build):
                yield outputs

    async def _replace(
        self, inputs: set[str], outputs: Sequence[SegmentManifest], epoch: int | None
    ) -> None:
        """Install ``outputs`` in the slots that have the last input, and nothing but ``inputs``."""
        keys_by_slot: dict[int, list[str]] = {}
        for cover in outputs[0].covers:
            slot, _, _, last = cover
            report = await list_covered(self._recorder.leaders, [cover], epoch)
            if last in report.sequences.get(slot, ()) and inputs.issuperset(report.segments):
                keys_by_slot[slot] = report.segments
        if keys_by_slot:
            _log.warning(
                "repeating the merge into %s in %d slots", outputs[0].key, len(keys_by_slot)
            )
            await self._committer.install(keys_by_slot, outputs, epoch)


def _inputs_among(covered: Sequence[str], outputs: Sequence[SegmentManifest]) -> set[str]:
    """Omit the segments of this merge, and of later ones, from those within its covers."""
    return {key for key in covered if first_part(build_name(key)) < outputs[0].part[0]}
