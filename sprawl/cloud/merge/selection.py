"""Choose the builds to merge. No I/O.

The builds of a merge are consecutive in every slot. Their output thus looks like the build of one
long window, and sorts correctly among the slot's other builds.

The limits on a merge bound the worker's memory and the duration of the commit. A merge that is not
full waits until its day can get no more uploads, so that most bytes are uploaded only twice.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.store.layout import build_name, first_part
from sprawl.limits import (
    CLOUD_MERGE_RANGE_BYTES_MAX,
    GIB,
    MANIFEST_PART_BYTES,
    MIB,
    REVISION_SLOT_BYTES_MAX,
)
from sprawl.log.catalogue.manifest_records import SequenceRange

MERGE_BUILDS_MAX: Final = 512
MERGE_BYTES_MAX: Final = 4 * GIB
MERGE_RANGES_MAX: Final = 250_000
# For one output, the worker holds up to two shared row groups of each input.
_SHARED_GROUP_BYTES_MAX: Final = 160 * MIB
# A slot's replacement must fit in one log entry.
_SLOT_BYTES_MAX: Final = REVISION_SLOT_BYTES_MAX * 3 // 4
# A larger output is final, so that its bytes are uploaded only twice.
_REMERGE_BYTES_MAX: Final = 16 * MIB


@dataclass(frozen=True, slots=True, eq=False)
class Build:
    """A committed build. ``covers`` and ``slot_bytes``, its manifest sizes, are by slot."""

    name: str
    manifests: Sequence[SegmentManifest]
    covers: Mapping[int, SequenceRange]
    slot_bytes: Mapping[int, int]
    size_bytes: int
    ranges_count: int
    shared_group_bytes: int


def describe_build(
    manifests: Sequence[SegmentManifest], committed: Container[tuple[int, int]] = ()
) -> Build:
    """Summarize the current segments of one build.

    It keeps the covers of the slots in which it has ranges, or whose (slot, last sequence) is in
    ``committed``. A slot still references a segment after compaction has removed its ranges.
    """
    slot_bytes = Counter[int]()
    for manifest in manifests:
        for slot, parts in manifest.slots(MANIFEST_PART_BYTES):
            slot_bytes[slot] += sum(map(len, parts))
    return Build(
        name=build_name(manifests[0].key),
        manifests=manifests,
        covers={
            slot: (slot, epoch, first, last)
            for slot, epoch, first, last in manifests[0].covers
            if slot_bytes[slot] or (slot, last) in committed
        },
        slot_bytes=slot_bytes,
        size_bytes=sum(one.size for one in manifests),
        ranges_count=sum(len(one.partitions) for one in manifests),
        shared_group_bytes=sum(one.shared_group_bytes for one in manifests),
    )


def is_fragmented(name: str, size_bytes: int, ranges_count: int, *, is_final: bool) -> bool:
    """Return whether a build is worth merging. ``is_final`` is as in ``select_merges``."""
    if first_part(name) and not (is_final and size_bytes < _REMERGE_BYTES_MAX):
        return False
    return size_bytes < CLOUD_MERGE_RANGE_BYTES_MAX * max(1, ranges_count)


def exceeds_one_merge(builds_count: int, size_bytes: int, ranges_count: int) -> bool:
    """Return whether builds with these totals are too much for one merge."""
    return (
        builds_count > MERGE_BUILDS_MAX
        or size_bytes > MERGE_BYTES_MAX
        or ranges_count > MERGE_RANGES_MAX
    )


def select_merges(
    builds: Sequence[Build], committed: Iterable[tuple[int, int]] | None = None, *, is_final: bool
) -> list[list[Build]]:
    """Group the builds that start on one day into merges.

    Args:
        builds: The builds that may be merged, oldest first.
        committed: The (slot, last sequence) of these builds and of all others between them. By
            default there are no others.
        is_final: Whether no more builds will follow. Otherwise only full merges are returned.
    """
    if committed is None:
        committed = {(slot, last) for one in builds for slot, _, _, last in one.covers.values()}
    ranks = {position: rank for rank, position in enumerate(sorted(committed))}
    pending = {
        one: {slot: ranks[slot, last] for slot, _, _, last in one.covers.values()}
        for one in builds
        if is_fragmented(one.name, one.size_bytes, one.ranges_count, is_final=is_final)
        and all((slot, last) in ranks for slot, _, _, last in one.covers.values())
    }
    merges = []
    while pending:
        group = _Group()
        group.take_from(pending)
        if len(group.builds) > 1 and (is_final or group.is_full):
            merges.append(group.builds)
    return merges


def first_output_part(builds: Iterable[Build]) -> int:
    """Return a part number above those of the inputs, so that no manifest record's key is reused."""
    return max(one.manifests[0].part[1] for one in builds)


class _Group:
    """The inputs of one merge. A build's rank is its position among the builds of a slot."""

    def __init__(self) -> None:
        self.builds: Final[list[Build]] = []
        self.is_full = False
        self._rank_bounds: Final[dict[int, tuple[int, int]]] = {}
        self._slot_bytes: Final = Counter[int]()
        self._size_bytes = self._ranges_count = self._shared_group_bytes = 0

    def take_from(self, pending: dict[Build, dict[int, int]]) -> None:
        """Move builds here. Those that share slots go first, because they save the most ranges."""
        may_start_slots = True
        while not self.is_full:
            count = len(self.builds)
            for build, ranks in list(pending.items()):
                is_related = not self._rank_bounds.keys().isdisjoint(ranks)
                if self._is_adjacent(ranks) if is_related else may_start_slots:
                    if not self._add(build, ranks):
                        return
                    del pending[build]
                    may_start_slots = False
            if may_start_slots:
                return
            may_start_slots = len(self.builds) == count

    def _is_adjacent(self, ranks: Mapping[int, int]) -> bool:
        return all(
            rank in (bounds[0] - 1, bounds[1] + 1)
            for slot, rank in ranks.items()
            if (bounds := self._rank_bounds.get(slot))
        )

    def _add(self, build: Build, ranks: Mapping[int, int]) -> bool:
        """Add a build, or mark the group as full and return False."""
        self._size_bytes += build.size_bytes
        self._ranges_count += build.ranges_count
        self._shared_group_bytes += build.shared_group_bytes
        self._slot_bytes.update(build.slot_bytes)
        self.is_full = bool(self.builds) and (
            exceeds_one_merge(len(self.builds) + 1, self._size_bytes, self._ranges_count)
            or self._shared_group_bytes > _SHARED_GROUP_BYTES_MAX
            or any(self._slot_bytes[slot] > _SLOT_BYTES_MAX for slot in ranks)
        )
        if self.is_full:
            return False
        self.builds.append(build)
        for slot, rank in ranks.items():
            low, high = self._rank_bounds.get(slot, (rank, rank))
            self._rank_bounds[slot] = min(low, rank), max(high, rank)
        return True
