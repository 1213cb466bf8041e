"""Replace stored log bytes in place. This is the only repair module that knows about fragments.

Each function writes synced transactions, so call it on the store's writer thread.
"""

from itertools import pairwise
from typing import Final

from sprawl._native import thin_span
from sprawl.limits import DISK_VALUE_BYTES_MAX
from sprawl.log.store.log_store import (
    FRAGMENT_HEADER_BYTES,
    Corruption,
    Item,
    LogStore,
    Rewrite,
    fragment_item,
)

_FRAGMENT_BYTES_MAX: Final = DISK_VALUE_BYTES_MAX - FRAGMENT_HEADER_BYTES


def overwrite(store: LogStore, lsn: int, data: bytes) -> None:
    """Store ``data``, which starts with an entry, over corrupt or missing bytes at ``lsn``."""
    end_lsn = lsn + len(data)
    items: dict[bytes, Item] = {}
    holes = [part for part in store.iter_log(lsn, end_lsn) if isinstance(part, Corruption)]
    first_key = lsn
    for start, key, value in _fragments(store, lsn, end_lsn):
        at = max(start, lsn)
        if any(hole.lsn <= at < hole.end_lsn for hole in holes):
            continue
        if span := thin_span(key, value, at):
            _, stop, byte = span
        else:
            stop, byte = (
                start + len(value) - FRAGMENT_HEADER_BYTES,
                FRAGMENT_HEADER_BYTES + at - start,
            )
        if byte is not None and at < (stop := min(stop, end_lsn)):
            value = value[:byte] + data[at - lsn : stop - lsn] + value[byte + stop - at :]  # noqa: PLW2901
        items[key] = key, value
        first_key = min(first_key, start)
    for hole in holes:
        for start, stop in pairwise(
            (*range(hole.lsn, hole.end_lsn, _FRAGMENT_BYTES_MAX), hole.end_lsn)
        ):
            item = fragment_item(
                start, data[start - lsn : stop - lsn], lsn if start == lsn else None
            )
            items[item[0]] = item
    store.rewrite(Rewrite(first_key, end_lsn, [items[key] for key in sorted(items)]))


def restore_framing(store: LogStore, lsn: int, end_lsn: int) -> None:
    """Rewrite the corrupt fragment headers in a range, so that entry checksums judge the bytes."""
    for hole in [part for part in store.iter_log(lsn, end_lsn) if isinstance(part, Corruption)]:
        for start, _, value in _fragments(store, hole.lsn, hole.end_lsn):
            data = value[FRAGMENT_HEADER_BYTES:]
            end = start + len(data)
            if end <= hole.lsn or not 0 < len(data) <= _FRAGMENT_BYTES_MAX:
                continue
            # The size of a cleaned or sparse fragment does not match its range.
            following = [one for one, *_ in _fragments(store, start, end + 1) if one > start]
            if following == [end] or (not following and store.ends()[1] == end):
                store.rewrite(Rewrite(start, end, [fragment_item(start, data, None)]))


def _fragments(store: LogStore, lsn: int, end_lsn: int) -> list[tuple[int, bytes, bytes]]:
    """Return the position, key and value of the fragments from the one at or below ``lsn``."""
    found = []
    for key, value in store.iter_fragments(lsn):
        if (start := int.from_bytes(key, "big")) >= end_lsn:
            break
        found.append((start, key, value))
    return found
