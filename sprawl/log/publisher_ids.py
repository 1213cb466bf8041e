"""Find messages in the cloud tier by their publisher-assigned id (idempotency key).

A window's key index is copied into state records before the window is deleted. The records are kept
while the cloud has data of that age, within a disk budget. These functions block, so call them on
pool threads.

| state | key | value |
|---|---|---|
| ``sent:`` | window u64, last append time i64, index key after the section byte | value of section 6 |
"""

import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final

from sprawl._native import key_hash
from sprawl.limits import DEDUP_VALUES_PUT_MAX, KEY_WINDOWS_COUNT
from sprawl.log.store import LogStore
from sprawl.log.windows import Found, Window, places_of_key

_SENT: Final = b"sent:"
_WINDOW: Final = struct.Struct(">Qq")
_BEGIN: Final = struct.Struct(">Q")
_SECTION: Final = struct.Struct(">QB")
_KEYS: Final = 6
_PREFIX_BYTES: Final = len(_SENT) + _WINDOW.size


def publisher_id_states(store: LogStore, window: Window) -> Iterator[dict[bytes, bytes]]:
    """Yield a window's idempotency key index as batches of state records."""
    prefix = _SENT + _WINDOW.pack(window.first_lsn, window.newest_ns)
    values = store.index_iter(_SECTION.pack(window.first_lsn, _KEYS))
    while some := list(islice(values, DEDUP_VALUES_PUT_MAX)):
        yield {prefix + key[_SECTION.size :]: value for key, value in some}


def find_publisher_id(store: LogStore, key: str, below_lsn: int) -> Found | None:
    """Search the next few uploaded log windows below ``below_lsn`` for an idempotency key.

    Return the matching (topic id, partition, offset) tuples and the next ``below_lsn``, or None if
    no window is left. Raises LogDamaged.
    """
    hashed = key_hash(key)
    with store.state_view() as states:
        for looked in range(KEY_WINDOWS_COUNT):
            newest = states.seek_le(_SENT + _BEGIN.pack(below_lsn), _SENT)
            if newest is None:
                return None if looked == 0 else ((), below_lsn)
            prefix = newest[0][:_PREFIX_BYTES]
            (below_lsn, _) = _WINDOW.unpack(prefix[len(_SENT) :])
            if places := places_of_key(states, prefix, hashed):
                return places[::-1], below_lsn
    return (), below_lsn


def expired_publisher_id_keys(store: LogStore, oldest_ns: int) -> list[bytes]:
    """Return the state keys of the saved idempotency key indexes older than ``oldest_ns``."""
    return [
        name
        for name in store.state_names(_SENT)
        if _WINDOW.unpack(name[len(_SENT) : _PREFIX_BYTES])[1] < oldest_ns
    ]


def excess_publisher_id_keys(store: LogStore, bytes_max: int) -> list[bytes]:
    """Return the oldest state keys to delete so idempotency key indexes fit in ``bytes_max``."""
    found = store.state_sizes(_SENT)
    over = sum(len(name) + size for name, size in found) - bytes_max
    names: list[bytes] = []
    for name, size in found:
        if over <= 0:
            break
        names.append(name)
        over -= len(name) + size
    return names
