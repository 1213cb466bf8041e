"""Compare the records of one partition in two clusters."""

from collections.abc import Iterable

from sprawl.mirror.records import Record

_FIELDS = ("offset", "timestamp", "key", "value", "headers")


def compare_records(
    source: Iterable[Record],
    target: Iterable[Record],
    end_offset: int,
    tombstone_horizon_ms: float | None,
) -> tuple[int, str | None]:
    """Return the number of equal records below ``end_offset``, and the first difference.

    ``tombstone_horizon_ms`` is None unless the topic is compacted. The clusters compact at different
    times, so one may then lack a record whose key has a later record, even beyond ``end_offset``,
    or a tombstone from before the horizon.
    """
    sources, targets = iter(source), iter(target)
    left, right = next(sources, None), next(targets, None)
    equal_count = 0
    unmatched: dict[bytes | None, tuple[int, str]] = {}
    while record := left if left and (not right or left[0] <= right[0]) else right:
        offset, timestamp_ms, key, value, _ = record
        if offset >= end_offset and not unmatched:
            break
        unmatched.pop(key, None)
        if left and right and left[0] == right[0] < end_offset:
            if left != right:
                names = [name for name, a, b in zip(_FIELDS, left, right, strict=True) if a != b]
                return equal_count, f"offset {offset} differs in its {' and '.join(names)}"
            equal_count += 1
            left, right = next(sources, None), next(targets, None)
            continue
        if record is left:
            side, left = "source", next(sources, None)
        else:
            side, right = "target", next(targets, None)
        if tombstone_horizon_ms is None:
            unmatched[key] = offset, side
            break
        if offset < end_offset and (value is not None or timestamp_ms > tombstone_horizon_ms):
            unmatched[key] = offset, side
    if not unmatched:
        return equal_count, None
    offset, side = min(unmatched.values())
    return equal_count, f"offset {offset} is only in the {side}"
