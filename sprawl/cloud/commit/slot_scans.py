"""Read what a leader reports about its slots. These functions block.

A scan takes slots in ascending order and may stop early, to bound its duration and the response.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from sprawl._native import Engine, slot_of
from sprawl.cloud.commit.slot_requests import SlotReport
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.limits import MIB, SLOTS_COUNT
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.offset_history import load_history_around
from sprawl.log.checkpoint.records import load_subscriptions, without_largest_pages
from sprawl.log.checkpoint.transactions import hidden_offsets_by_slot
from sprawl.log.store.log_store import LogStore

_PAGE_BYTES: Final = 8 * MIB
# Progress pages of one slot. With the slots before it, they must fit in one response.
_PROGRESS_PAGES_BYTES_MAX: Final = 14 * MIB
_OFFSET_BYTES: Final = 32
_TOPICS_PER_LOCK: Final = 200
# End offsets are rounded down to this, so that publishing rarely changes the metadata object.
_END_OFFSET_STEP: Final = 1 << 20


def read_covers(catalogue: Catalogue, slots: Sequence[int]) -> dict[int, int]:
    """Return the upload watermarks of those ``slots`` that have one."""
    wanted = set(slots)
    return {slot: cover for slot, cover in catalogue.watermarks() if slot in wanted}


def slot_of_subscription_key(key: bytes) -> int:
    """Return the slot that owns a record of ``$sys.subscriptions``."""
    return int.from_bytes(key[1:3], "big") if key.startswith(b"/") else COORDINATOR_SLOT


def load_bucket_records(
    store: LogStore, slots: Sequence[int] = range(SLOTS_COUNT), point_ns: int = 0
) -> dict[bytes, bytes]:
    """Return the subscription records that the bucket stores, including all those of ``slots``."""
    return load_subscriptions(store.state) | load_history_around(store.state, set(slots), point_ns)


def scan_subscription_records(
    engine: Engine, store: LogStore, slots: Sequence[int], *, with_offsets: bool, point_ns: int = 0
) -> tuple[SlotReport, dict[bytes, bytes]]:
    """Report the checkpointed subscription records of slots, and optionally their offsets.

    Also return the progress pages of the last slot that do not fit in the report.
    """
    records: dict[int, dict[bytes, bytes]] = {}
    for key, value in load_bucket_records(store, slots, point_ns).items():
        records.setdefault(slot_of_subscription_key(key), {})[key] = value
    offsets = _offsets_by_slot(engine) if with_offsets else {}
    gaps = hidden_offsets_by_slot(store.state, set(slots)) if with_offsets else {}
    report, size, omitted = SlotReport(), 0, {}
    for slot in slots:
        report.slots.append(slot)
        if slot in records:
            kept = without_largest_pages(records[slot], _PROGRESS_PAGES_BYTES_MAX)
            report.subscriptions |= kept
            omitted = {key: value for key, value in records[slot].items() if key not in kept}
            size += sum(len(key) + len(value) for key, value in kept.items())
        report.offsets += offsets.get(slot, ())
        report.mirror_gaps += gaps.get(slot, ())
        size += sum(_OFFSET_BYTES + len(summary) for *_, summary in gaps.get(slot, ()))
        if omitted or size + _OFFSET_BYTES * len(report.offsets) >= _PAGE_BYTES:
            break
    return report, omitted


def iter_topics(engine: Engine) -> Iterator[tuple[int, bytes, list[tuple[int, int]]]]:
    """Yield each topic's id, its record, and the local (start, end) offsets of its partitions."""
    after = None
    while page := engine.topics.export(after, _TOPICS_PER_LOCK):
        for (_, topic_id), record, partitions in page:
            yield topic_id, record, partitions
        after = page[-1][0]


def _offsets_by_slot(engine: Engine) -> dict[int, list[tuple[int, int, int, int]]]:
    offsets: dict[int, list[tuple[int, int, int, int]]] = {}
    for topic_id, _, partitions in iter_topics(engine):
        rows = [
            (topic_id, partition, start, end - end % _END_OFFSET_STEP)
            for partition, (start, end) in enumerate(partitions)
            if start or end >= _END_OFFSET_STEP
        ]
        if rows and (name := engine.topics.for_segment([topic_id])[0][1]) is not None:
            for row in rows:
                offsets.setdefault(slot_of(name, row[1]), []).append(row)
    return offsets
