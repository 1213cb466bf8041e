"""Apply TTLs to a leader's uploaded ranges, and remove its references to unreadable segments."""

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import batched, takewhile

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.commit.segment_scans import scan_parts, slot_of_part
from sprawl.cloud.commit.slot_requests import Expire, SlotReport
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.catalogue.updates import PARTS_PER_TRANSACTION
from sprawl.log.checkpoint.publisher_ids import expired_publisher_id_keys


async def expire_segments(
    log: LocalLog, manifests: ManifestLog, slots: list[int], request: Expire
) -> SlotReport:
    """Serve an ``Expire`` request for the first of ``slots``, which the caller has locked."""
    slots, parts = await asyncio.to_thread(scan_parts, log.catalogue, slots, request.keys)
    last_expired = await _skip_expired_ranges(log, slots)

    def is_readable(part: SegmentManifest) -> bool:
        return any(
            span.last > last_expired.get(span.partition_id, -1)
            and log.engine.partitions.is_needed(*span.partition_id, span.last + 1)
            for span in part.partitions
        )

    keys = {part.key for part in parts.values()}
    readable = await asyncio.to_thread(lambda: {p.key for p in parts.values() if is_readable(p)})
    if unreadable := keys - readable:
        # After the deletion, the log start offset may be the only record of a partition's end.
        await log.disk.save_start_offsets()
    released = unreadable.intersection(request.release)
    removed = [key for key, part in parts.items() if part.key in released]
    for batch in batched(removed, PARTS_PER_TRANSACTION, strict=False):
        await _remove_parts(log, manifests, batch)
    oldest_ns = log.catalogue.time_range[0] or log.now_ns()
    if names := await asyncio.to_thread(expired_publisher_id_keys, log.store.state, oldest_ns):
        await log.disk.put_states({}, names)
    return SlotReport(slots, segments=sorted(keys - released), readable=sorted(readable))


async def _skip_expired_ranges(log: LocalLog, slots: list[int]) -> dict[tuple[int, int], int]:
    """Raise log start offsets past expired ranges. Return each partition's last such offset.

    A start offset stays below a range that is also on the disk.
    """
    last_expired = {}
    for partition, found in await asyncio.to_thread(_find_expired_ranges, log, set(slots)):
        log.engine.retention.skip_cloud_ranges(
            SegmentManifest(found.manifest_part).spans(*partition)
        )
        last_expired[partition] = found.last
        # Let publishes run between ranges.
        await asyncio.sleep(0)
    return last_expired


def _find_expired_ranges(
    log: LocalLog, slots: set[int]
) -> list[tuple[tuple[int, int], CloudRange]]:
    """Return the expired ranges at the start of each partition. A live range retains later ones."""
    engine, now_ns = log.engine, log.now_ns()
    with log.catalogue.reading() as reader:
        # A summary that is ahead of the log start offset does not count all retained ranges.
        partitions = [
            partition
            for partition, summary in reader.summaries()
            if partition[0] in slots
            and (
                summary.ttl_ranges_count
                or engine.partitions.is_needed(*partition[1:], summary.start_offset)
            )
        ]

    def is_expired(found: CloudRange) -> bool:
        return 0 < engine.clock.kept_until(found.oldest_ns, found.expiry_ns) < now_ns

    return [
        (partition[1:], found)
        for partition in partitions
        for found in takewhile(is_expired, log.catalogue.retained_ranges(engine, *partition))
    ]


async def _remove_parts(log: LocalLog, manifests: ManifestLog, keys: Sequence[bytes]) -> None:
    tombstones: dict[int, list[tuple[bytes, None]]] = {}
    for key in keys:
        tombstones.setdefault(slot_of_part(key), []).append((key, None))
    await manifests.append(list(tombstones.items()))
    await log.disk.run_transaction(partial(log.catalogue.remove_parts, keys))
