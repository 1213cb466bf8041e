"""Find the partitions that had entries in the lost ranges of the unsealed log."""

from bisect import bisect_left
from collections.abc import Collection

from sprawl._native import entries_of_slots, last_entries
from sprawl.common.model import ALL_SLOTS, slot_bits
from sprawl.log.checkpoint.transactions import partition_key
from sprawl.log.recovery.scan import ScannedLog
from sprawl.log.store.index_store import Section, section_values
from sprawl.log.store.log_store import LogStore

_Partition = tuple[int, int, int]
"""A slot, a topic id and a partition number."""


def offsets_after_losses(
    store: LogStore, found: ScannedLog, checkpoint_lsn: int
) -> dict[_Partition, list[int]]:
    """Return the base offsets that follow both a lost range and missing offsets, by partition.

    Only the entries from ``checkpoint_lsn`` on matter. Raises LogDamaged.
    """
    if not (lost_lsns := [lsn for lsn in found.lost_lsns if lsn >= checkpoint_lsn]):
        return {}
    bits = slot_bits(ALL_SLOTS)
    entries = sorted(
        (first_lsn + lsn, (slot, topic_id, number), base, records)
        for first_lsn, index in found.built.items()
        if first_lsn >= checkpoint_lsn
        for value in section_values(index, Section.PARTITIONS)
        for lsn, _, slot, topic_id, number, base, records in entries_of_slots(value, bits)
    )
    partitions = {partition for _, partition, _, _ in entries}
    transactional = {one for one in partitions if store.state.get(partition_key(*one))}
    ends = _ends_before(store, found, checkpoint_lsn, transactional)
    offsets: dict[_Partition, list[int]] = {}
    losses_before: dict[_Partition, int] = {}
    for lsn, partition, base, records in entries:
        losses_count = bisect_left(lost_lsns, lsn)
        # A partition without an earlier entry has no open transaction.
        if losses_before.get(partition, 0) < losses_count and ends.get(partition, base) < base:
            offsets.setdefault(partition, []).append(base)
        losses_before[partition], ends[partition] = losses_count, base + records
    return offsets


def _ends_before(
    store: LogStore, found: ScannedLog, lsn: int, partitions: Collection[_Partition]
) -> dict[_Partition, int]:
    """Return the end offsets of those ``partitions`` that have entries in the windows before ``lsn``."""
    ends: dict[_Partition, int] = {}
    for window in reversed([one for one in found.windows if one.first_lsn < lsn]):
        if len(ends) == len(partitions):
            break
        if (index := found.built.get(window.first_lsn)) is not None:
            values = section_values(index, Section.PARTITIONS)
        else:
            values = store.index.values(window.first_lsn, Section.PARTITIONS)
        for last in (one for value in values for one in last_entries(value)):
            if (partition := (last.slot, last.topic_id, last.partition)) in partitions:
                ends[partition] = max(ends.get(partition, 0), last.base + last.records)
    return ends
