"""Keep the usage of the catalogue's segments up to date, and list those that cleanup should check.

A segment is read only after a log start offset has moved through it, after one of its TTLs has ended,
or after its settled rows may have changed.
The stored usage is a hint: the leaders of all slots check a segment before anything is removed.
"""

import asyncio
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from sprawl.cloud.commit.segment_usage import RemovalRules, merge_usages
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.schema import (
    SEGMENTS_BY_LIVE_SHARE,
    UNREADABLE_SEGMENTS,
    Partition,
    RangeRow,
    Segment,
    Usage,
)
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.catalogue.updates import PARTS_PER_TRANSACTION
from sprawl.log.catalogue.writer import CatalogueWriter

SPACE_AMPLIFICATION_MAX: Final = 1.4
"""Above this ratio of stored to live bytes, some segment is over 2/7 removed messages. Rewriting it
writes less than 2.5 bytes for each byte that it frees."""

CANDIDATES_MAX: Final = 50_000

# A request continues with what is known after this time. The next one resumes the work.
_REFRESH_S_MAX: Final = 5.0
_PARQUET_MAGIC_BYTES: Final = 4


SettledVersions = dict[Partition, tuple[int, int, int]]
"""The catalogue's change count, and each partition's start offset and number of settled offsets."""


async def refresh_usage(log: LocalLog, scanned: SettledVersions) -> bool:
    """Update the usage of the segments that have changed. Return False if some are left.

    The caller keeps ``scanned`` between calls, so that unchanged partitions are not scanned again.
    """
    clock, refresh = asyncio.get_running_loop().time, _Refresh(log, dict(scanned))
    await asyncio.to_thread(refresh.find_changes)
    until_s = clock() + _REFRESH_S_MAX
    while not refresh.is_done and clock() < until_s:
        await log.disk.run_transaction(refresh.step)
    if refresh.is_done:
        scanned.clear()
        scanned.update(refresh.versions)
    return refresh.is_done


def unreadable_candidates(catalogue: Catalogue) -> dict[str, int]:
    """Return the segments in which no local slot has a readable record. Blocks."""
    with catalogue.reading() as reader:
        segments = islice(reader.segments(UNREADABLE_SEGMENTS), CANDIDATES_MAX)
        return {one.manifest.key: one.reclaimable_bytes for one in segments}


def rewrite_candidates(catalogue: Catalogue, *, is_full: bool) -> dict[str, int]:
    """Return the reclaimable bytes of the segments to rewrite, by key. Blocks."""
    with catalogue.reading() as reader:
        segments = islice(reader.segments(SEGMENTS_BY_LIVE_SHARE), CANDIDATES_MAX)
        estimates = (
            (one.manifest.key, one.manifest.size, one.reclaimable_bytes) for one in segments
        )
        if is_full:
            return {key: reclaimable_bytes for key, _, reclaimable_bytes in estimates}
        totals = reader.totals()
        return select_worthwhile(estimates, totals.stored_bytes, totals.reclaimable_bytes)


def select_worthwhile(
    estimates: Iterable[tuple[str, int, int]], stored_bytes: int, reclaimable_bytes: int
) -> dict[str, int]:
    """Take (key, size, reclaimable bytes), by descending share, while rewriting is worthwhile."""
    selected, limit_bytes = {}, SPACE_AMPLIFICATION_MAX * (stored_bytes - reclaimable_bytes)
    for key, size_bytes, freed_bytes in estimates:
        if 2 * freed_bytes < size_bytes and stored_bytes <= limit_bytes:
            break
        selected[key] = freed_bytes
        stored_bytes -= freed_bytes
    return selected


class _Refresh:
    """Follows the log start offsets that have moved, and then measures the affected segments."""

    def __init__(self, log: LocalLog, scanned: SettledVersions) -> None:
        self.versions: Final[SettledVersions] = {}
        self._scanned: Final = scanned
        # This is read before the catalogue, so that a concurrent change causes another scan.
        self._changes_count: Final = log.catalogue.changes
        self._log: Final = log
        self._started_ns: Final = log.now_ns()
        self._moved: list[Partition] = []
        self._settled: list[tuple[Partition, RangeRow]] = []
        self.is_done = False

    def find_changes(self) -> None:
        rules = RemovalRules(self._log)
        with self._log.catalogue.reading() as reader:
            self._moved = [
                partition
                for partition, summary in reader.summaries()
                if summary.start_offset != rules.start_offset(*partition[1:])
            ]
            self._settled = list(self._ranges_with_settled_rows(reader))
            self.is_done = not (
                self._moved or self._settled or any(reader.due_segments(self._started_ns))
            )

    def _ranges_with_settled_rows(
        self, reader: CatalogueReader
    ) -> Iterator[tuple[Partition, RangeRow]]:
        """Yield the ranges that have more rows than unsettled offsets."""
        engine = self._log.engine
        for one in engine.settled.partitions():
            partition = one.slot, *one.id
            count = engine.settled.count(one.id, 0, one.settled_end)
            version = self.versions[partition] = self._changes_count, one.start_offset, count
            if self._scanned.get(partition) == version:
                continue
            for row in reader.ranges(partition, one.start_offset):
                if row.first >= one.settled_end:
                    break
                end = row.last + 1
                if row.records > end - row.first - engine.settled.count(one.id, row.first, end):
                    yield partition, row

    def step(self) -> None:
        """Run one transaction. After an error it can be repeated."""
        if self._settled:
            with self._log.catalogue.writing() as writer:
                for partition, row in self._settled[-PARTS_PER_TRANSACTION:]:
                    writer.mark_due(partition, row)
            del self._settled[-PARTS_PER_TRANSACTION:]
            return
        rules, moved, budget = RemovalRules(self._log), self._moved[:], PARTS_PER_TRANSACTION
        with self._log.catalogue.writing() as writer:
            if moved:
                while moved and budget > 0:
                    offset = rules.start_offset(*moved[-1][1:])
                    is_reached, count = writer.move_start(moved[-1], offset, budget)
                    budget -= 1 + count
                    if is_reached:
                        moved.pop()
            else:
                for segment in writer.due_segments(self._started_ns):
                    self._measure(writer, segment, rules)
                    if (budget := budget - segment.parts_count) <= 0:
                        break
        self.is_done, self._moved = not self._moved and budget > 0, moved

    def _measure(self, writer: CatalogueWriter, segment: Segment, rules: RemovalRules) -> None:
        parts = [writer.manifest(writer.require_part(key)) for key in writer.part_keys(segment)]
        # A part without ranges counts as an unreadable one.
        are_readable, times = {False for part in parts if not part.partitions}, list[int]()
        for part in parts:
            for whole in part.partitions:
                if whole.last < rules.start_offset(*whole.partition_id):
                    are_readable.add(False)
                    continue
                kept_ns = self._log.engine.clock.kept_until(whole.oldest_ns, whole.expiry_ns)
                are_readable.add(not 0 < kept_ns < rules.now_ns)
                spans = part.spans(*whole.partition_id)
                times += (rules.removal_time_ns(s) for s in spans if s.expiry_ns and s.records)
                times.append(kept_ns + 1)
        (rows,), usage = merge_usages(map(rules.usage, parts)), None
        if rows.removals or False in are_readable:
            # The row groups of other nodes' slots are assumed to be like the local ones.
            local_bytes = sum(size for size, _, _ in rows.groups.values())
            all_bytes = parts[0].footer_at - _PARQUET_MAGIC_BYTES
            usage = Usage(
                reclaimable_bytes=rows.reclaimable_bytes * all_bytes // max(1, local_bytes),
                has_removed_rows=bool(rows.removals),
                is_unreadable=True not in are_readable,
            )
        writer.set_usage(segment.id, usage, min((t for t in times if t > rules.now_ns), default=0))
