"""Describe the builds of a day from the leaders' catalogues and the manifests in the bucket."""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.covers import join_covers, list_covered
from sprawl.cloud.commit.inventory import decode_inventory
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.slot_requests import ListSegments
from sprawl.cloud.merge.selection import Build, describe_build
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.store.layout import (
    INVENTORY_PREFIX,
    build_name,
    first_part,
    object_day,
)
from sprawl.errors import LogDamaged, ObjectArchived, ObjectDamaged, ObjectNotFound
from sprawl.log.catalogue.manifest_records import original_key
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.system.clock import SECOND_NS
from sprawl.util.concurrency import map_concurrently

_log: Final = logging.getLogger("sprawl.log")
_SIZE_LIMIT_CLASS: Final = 1
# By retention class, how long a merge waits for rows to be removed.
_SHORT_RETENTION_S: Final = {_SIZE_LIMIT_CLASS: 86_400, 2: 86_400, 3: 8 * 86_400}
# A leader reads every manifest part of the segments whose sizes it reports.
_SEGMENTS_PER_REQUEST: Final = 256
# An output with more segments in a day is too large to be merged again.
_OUTPUT_SEGMENTS_MAX: Final = 16

_Sizes = dict[str, tuple[int, int, int]]


@dataclass(slots=True)
class ListedBuild:
    """The keys and totals of a build's segments in one day."""

    name: str
    keys: list[str] = field(default_factory=list)
    size_bytes: int = 0
    ranges_count: int = 0


class DescribedBuilds(NamedTuple):
    """The first two arguments of ``select_merges``."""

    builds: list[Build]
    committed: set[tuple[int, int]]


class Candidates:
    """Finds the builds that a merge may take, on the coordinator."""

    def __init__(self, log: LocalLog, recorder: Recorder) -> None:
        self._local_log: Final = log
        self._recorder: Final = recorder
        self._leaders: Final = recorder.leaders
        self._prefix: Final = recorder.prefix
        # The reported segment sizes of the days that still get uploads.
        self._sizes_by_day: Final[dict[str, _Sizes]] = {}

    async def list_day(self, day: str, epoch: int, *, is_final: bool) -> list[ListedBuild]:
        """Return the builds with a segment in ``day``, oldest first. Large outputs may be omitted."""
        try:
            data = await self._prefix.get_or_empty(f"{INVENTORY_PREFIX}day={day}")
            keys = decode_inventory(data or b"")
        except ObjectDamaged:
            keys = await self._recorder.inventory.referenced([day], epoch)
        keys = await asyncio.to_thread(_without_large_outputs, keys)
        known = self._sizes_by_day.pop(day, {})
        sizes = {key: known[key] for key in keys if key in known}
        for prefix in _request_prefixes(keys, sizes) if len(keys) > 1 else ():
            request = ListSegments(prefix, with_sizes=True)
            sizes |= (await self._leaders.require(request, epoch)).sizes
        if not is_final:
            self._sizes_by_day[day] = sizes
        return await asyncio.to_thread(_group_by_build, sizes)

    async def describe(self, listed: Sequence[ListedBuild], epoch: int) -> DescribedBuilds:
        """Describe whole builds. Omit those that start on an earlier day or lack a manifest."""
        manifests = await self._download([key for one in listed for key in one.keys])
        covers = await asyncio.to_thread(
            join_covers, (cover for one in manifests.values() for cover in one.covers)
        )
        report = await list_covered(self._leaders, covers, epoch)
        keys_by_build: dict[str, list[str]] = {}
        for key in sorted(report.segments):
            keys_by_build.setdefault(build_name(key), []).append(key)
        whole = [
            keys
            for one in listed
            if (keys := keys_by_build.get(one.name))
            and object_day(keys[0]) == object_day(one.keys[0])
            # Slots reference different revisions while a segment is being replaced.
            and len(set(map(original_key, keys))) == len(keys)
        ]
        manifests |= await self._download([k for keys in whole for k in keys if k not in manifests])

        def describe() -> DescribedBuilds:
            committed = {(slot, last) for slot, lasts in report.sequences.items() for last in lasts}
            builds = [
                describe_build([manifests[key] for key in keys], committed)
                for keys in whole
                if manifests.keys() >= set(keys)
            ]
            return DescribedBuilds(builds, committed)

        return await asyncio.to_thread(describe)

    def is_upload_finished(self, build: Build, metadata_covers: Mapping[int, int]) -> bool:
        """Return whether no upload will repeat a build, and no restore needs its topics. Blocks."""
        log = self._local_log
        return all(
            last <= metadata_covers.get(slot, -1)
            and (log.disk.is_replica or last <= last_deleted_sequence(log.store.state, slot))
            for slot, _, _, last in build.covers.values()
        )

    def short_retention_ends(self, builds: Iterable[Build]) -> dict[str, int]:
        """Return the time until which each build has rows that are about to be removed. Blocks.

        Merging them would be wasted. An age limit also removes only whole ranges, so a longer range
        would delay it. Even a few such rows therefore postpone a build.
        """
        retention_of, ends = cache(self._local_log.engine.topics.segment_retention), {}
        for build in builds:
            total_bytes = short_bytes = end_ns = age_limit_end_ns = 0
            for span in (
                span for one in build.manifests for span in one.partitions if span.records
            ):
                total_bytes += span.log_bytes
                number, _ = retention_of(span.topic_id) or (0, [])
                if wait_s := _SHORT_RETENTION_S.get(number):
                    short_bytes += span.log_bytes
                    end_ns = max(end_ns, until_ns := span.newest_ns + wait_s * SECOND_NS)
                    if number != _SIZE_LIMIT_CLASS and not 0 < span.expiry_ns <= until_ns:
                        age_limit_end_ns = max(age_limit_end_ns, until_ns)
            ends[build.name] = end_ns if 2 * short_bytes >= total_bytes else age_limit_end_ns
        return ends

    async def _download(self, keys: Collection[str]) -> dict[str, SegmentManifest]:
        async def download(key: str) -> SegmentManifest | None:
            try:
                return await self._prefix.manifest(key)
            except (LogDamaged, ObjectArchived, ObjectNotFound) as error:
                _log.warning("cannot merge segment %s: %s", key, error.detail)
                return None

        return {one.key: one for one in await map_concurrently(download, keys) if one is not None}


def _without_large_outputs(keys: Sequence[str]) -> list[str]:
    counts = Counter(builds := list(map(build_name, keys)))
    large = {one for one in counts if counts[one] > _OUTPUT_SEGMENTS_MAX and first_part(one)}
    return [key for key, build in zip(keys, builds, strict=True) if build not in large]


def _request_prefixes(keys: Sequence[str], known: _Sizes) -> list[str]:
    """Return prefixes that match a day's unknown keys, a few each. Build names are random."""
    unknown = [key for key in keys if key not in known]
    if len(unknown) < len(known):
        return unknown
    if all(first_part(build_name(key)) for key in unknown):
        # The names of merged builds start with the same digits.
        return sorted({key.rpartition("-")[0] for key in unknown})
    digits = max(0, math.ceil(math.log(len(keys) / _SEGMENTS_PER_REQUEST, 16)))
    return sorted({key[: key.rfind("/") + 1 + digits] for key in unknown})


def _group_by_build(sizes: _Sizes) -> list[ListedBuild]:
    builds: dict[str, ListedBuild] = {}
    for key, (size_bytes, ranges_count, _) in sorted(sizes.items(), key=lambda item: item[1][2]):
        name = build_name(key)
        build = builds.setdefault(name, ListedBuild(name))
        build.keys.append(key)
        build.size_bytes += size_bytes
        build.ranges_count += ranges_count
    return list(builds.values())
