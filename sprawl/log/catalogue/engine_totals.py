"""Give the engine each partition's offsets and totals in the cloud tier.

A partition's summary stands for all ranges between its first and its last one. The engine gets
the expiries of a range only shortly before they can be due.

A range is deferred by its first append time plus the partition's shortest TTL, which never rises. A
partition that has uploaded both short and long TTLs therefore loads all ranges that are older than
the short one.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import islice, takewhile
from typing import Final

from sprawl._native import Engine, SegmentManifest
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.schema import Partition, PartitionSummary, PartRow, RangeRow
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.store.read_pool import RunInPool
from sprawl.system.clock import SECOND_NS

_SCHEDULE_AHEAD_NS: Final = 3_600 * SECOND_NS
_SCHEDULED_RANGES_MAX: Final = 64


def load_cloud_totals(
    engine: Engine, catalogue: Catalogue, slot: int, *, local_lsn: int = 0, last_deleted: int = -1
) -> None:
    """Load a slot's ranges that the local log, which starts at ``local_lsn``, does not have whole.

    ``last_deleted`` is the slot's last deleted sequence. The engine must know the topics and log
    start offsets, and have none of the slot's batches yet. Blocks.
    """
    with catalogue.reading() as reader:

        def has_left_disk(part: PartRow) -> bool:
            return reader.has_left_disk(part, local_lsn, last_deleted)

        for partition, summary in reader.summaries(slot):
            loader = _PartitionLoader(engine, reader, partition, local_lsn)
            loader.load(summary, has_left_disk)


def has_due_expiries(engine: Engine) -> bool:
    """Return whether ``schedule_due_expiries`` has work."""
    return bool(engine.windows.due_expiries(_SCHEDULE_AHEAD_NS, 1))


def schedule_due_expiries(engine: Engine, catalogue: Catalogue) -> None:
    """Give the engine the next deferred range of some partitions that may expire soon. Blocks."""
    for partition, offsets in engine.windows.due_expiries(
        _SCHEDULE_AHEAD_NS, _SCHEDULED_RANGES_MAX
    ):
        ranges, due_ns = list(islice(catalogue.ranges(*partition, offsets[0]), 2)), None
        for following in ranges[1:]:
            with catalogue.reading() as reader:
                due_ns = following.oldest_ns + reader.summary(partition).ttl_ns_min
        manifest = SegmentManifest(ranges[0].manifest_part) if ranges else None
        engine.windows.schedule_deferred(partition[1:], offsets, manifest, due_ns)


class CloudRecounter:
    """Lowers the engine's cloud totals of partitions whose segments lack rows that it has counted."""

    def __init__(self, engine: Engine, catalogue: Catalogue, run: RunInPool) -> None:
        self._engine: Final = engine
        self._catalogue: Final = catalogue
        self._run_in_pool: Final = run
        # Each partition's cloud end offset and its totals in the catalogue at its last recount.
        self._counted: dict[Partition, tuple[int, PartitionSummary]] = {}

    async def recount(self, offsets: Mapping[Partition, tuple[int, int]]) -> bool:
        """Count the partitions that have changed, given their start and cloud end offsets.

        Return False if the offsets of one have moved meanwhile, so that it needs another call.
        """
        counted = {}
        summaries = await self._run_in_pool(partial(self._summaries, offsets))
        for (partition, (start, end)), summary in zip(offsets.items(), summaries, strict=True):
            if end and self._counted.get(partition) != (end, summary):
                count = partial(count_cloud_totals, self._catalogue, partition, start, end)
                totals = await self._run_in_pool(count)
                if not self._engine.windows.recount_cloud(partition[1:], (start, end), totals):
                    continue
            counted[partition] = end, summary
        self._counted = counted
        return len(counted) == len(offsets)

    def _summaries(self, partitions: Iterable[Partition]) -> list[PartitionSummary]:
        with self._catalogue.reading() as reader:
            return list(map(reader.summary, partitions))


def count_cloud_totals(
    catalogue: Catalogue, partition: Partition, start: int, end: int
) -> list[tuple[int, int, int]]:
    """Sum a partition's offsets ``[start, end)`` as (expiry time, records, log bytes). Blocks."""
    totals: dict[int, tuple[int, int]] = {}
    with catalogue.reading() as reader:
        summary = reader.summary(partition)
        reader.rebase(partition, summary, start)
        if summary.ttl_ranges_count:
            spans = catalogue.spans(*partition, start)
        else:
            edges = {*islice(reader.ranges(partition, start), 1), *reader.ranges(partition, end)}
            for row in edges:
                summary.add(row, -1)
            totals[0] = summary.records, summary.log_bytes
            parts = [reader.manifest(reader.part_of(partition, r)) for r in edges if r.first < end]
            spans = (span for part in parts for span in part.spans(*partition[1:]))
    for span in spans:
        if (inside := min(span.records, min(span.last + 1, end) - max(span.first, start))) > 0:
            records, size = totals.get(span.expiry_ns, (0, 0))
            totals[span.expiry_ns] = (
                records + inside,
                size + span.log_bytes * inside // span.records,
            )
    return [(expiry_ns, *total) for expiry_ns, total in totals.items()]


class _PartitionLoader:
    def __init__(
        self, engine: Engine, reader: CatalogueReader, partition: Partition, local_lsn: int
    ) -> None:
        self._engine = engine
        self._reader = reader
        self._partition = partition
        self._id = partition[1:]
        self._local_lsn = local_lsn

    def load(self, summary: PartitionSummary, has_left_disk: Callable[[PartRow], bool]) -> None:
        reader, partition = self._reader, self._partition
        on_disk = []
        for last in reader.ranges_before(partition):
            if has_left_disk(reader.part_of(partition, last)):
                break
            on_disk.append(last)
        else:
            return
        start = reader.bisect(
            partition, lambda row: self._engine.partitions.is_needed(*self._id, row.last + 1)
        )
        if start <= last.last:
            reader.rebase(partition, summary, start)
            for row in (*on_disk, last):
                summary.add(row, -1)
            self._load_before(last, summary)
        # Even a removed range tells recovery when the partition was last written.
        self._load_range(last)

    def _load_before(self, last: RangeRow, rest: PartitionSummary) -> None:
        """Load the retained ranges before ``last``, whose totals are ``rest``.

        If it defers their expiries, it includes ``last``, so that later uploads can be deferred too.
        """
        ranges = self._reader.ranges(self._partition, rest.start_offset)
        rows = takewhile(lambda row: row != last, ranges)
        plain: list[RangeRow] = []
        for number, row in enumerate(rows):
            # Append times ascend, so this is a bound for all later ranges too.
            if number and not (plain or rest.has_overlap):
                due_ns = self._oldest_ns(row) + rest.ttl_ns_min
                if due_ns > last.newest_ns_max + _SCHEDULE_AHEAD_NS:
                    rest.add(last)
                    self._load_totals(row, last, (rest.records, rest.log_bytes), due_ns)
                    return
            rest.add(row, -1)
            # The log start offset can be inside the first range.
            if number and not (row.has_ttl or rest.has_overlap):
                plain.append(row)
                continue
            if plain:
                totals = sum(one.records for one in plain), sum(one.log_bytes for one in plain)
                self._load_totals(plain[0], plain[-1], totals)
                plain.clear()
            self._load_range(row)
            if not (rest.ttl_ranges_count or rest.has_overlap):
                break
        for first in islice(rows, 1):
            previous = next(self._reader.ranges_before(self._partition, last.last))
            self._load_totals(first, previous, (rest.records, rest.log_bytes))

    def _oldest_ns(self, row: RangeRow) -> int:
        span = self._reader.manifest(self._reader.part_of(self._partition, row)).partition(
            *self._id
        )
        assert span is not None, "a range is stored together with its part"
        return span.oldest_ns

    def _load_totals(
        self, first: RangeRow, last: RangeRow, totals: tuple[int, int], due_ns: int = 0
    ) -> None:
        """Load consecutive ranges as one. If they have TTLs, none of those ends before ``due_ns``."""
        self._engine.recovery.restore_cloud_totals(
            self._id,
            (first.first, last.last + 1),
            totals,
            (self._oldest_ns(first), last.newest_ns_max),
            min(last.end_lsn, self._local_lsn),
            due_ns,
        )

    def _load_range(self, row: RangeRow) -> None:
        part = self._reader.encoded(self._reader.part_of(self._partition, row))
        # Local windows describe their own batches. The rest precede them.
        self._engine.recovery.restore_cloud(part, self._id, min(row.end_lsn, self._local_lsn))
