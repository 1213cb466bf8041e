"""The ids that publishers gave to messages that lie in the cloud.

In: the idempotency keys of windows that move there. Out: where the messages are. Invariants: what tells a window's
keys is durable before the window goes, and stays as long as the cloud has anything from then and there is room: the
cloud may hold more than the disk has place for the ids of. Its functions block: they belong on a pool's threads. Source: docs/design/disk.md, Messages by a publisher's id.

| state | key | value |
|---|---|---|
| ``sent:`` | window u64, newest append in it i64, and what the key in the index has behind its section | value of section 6 |
"""

import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final

from sprawl._native import key_hash
from sprawl.limits import KEY_WINDOWS_COUNT, KNOWN_VALUES_PUT_MAX
from sprawl.log.store import LogStore
from sprawl.log.windows import Found, Window, places_of_key

_SENT: Final = b"sent:"
_WINDOW: Final = struct.Struct(">Qq")
_BEGIN: Final = struct.Struct(">Q")
_SECTION: Final = struct.Struct(">QB")
_KEYS: Final = 6
_PREFIX_BYTES: Final = len(_SENT) + _WINDOW.size


def sent_states(store: LogStore, window: Window) -> Iterator[dict[bytes, bytes]]:
    """States for the keys of a window that is about to go to the cloud, some at a time."""
    prefix = _SENT + _WINDOW.pack(window.first_lsn, window.newest_ns)
    values = store.index_iter(_SECTION.pack(window.first_lsn, _KEYS))
    while some := list(islice(values, KNOWN_VALUES_PUT_MAX)):
        yield {prefix + key[_SECTION.size :]: value for key, value in some}


def find_sent(store: LogStore, key: str, below_lsn: int) -> Found | None:
    """As ``Windows.find_key``, in windows that went to the cloud. Raises LogDamaged."""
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


def needless_sent(store: LogStore, oldest_ns: int) -> list[bytes]:
    """Names of the states of windows in which nothing was appended since a time."""
    return [
        name
        for name in store.state_names(_SENT)
        if _WINDOW.unpack(name[len(_SENT) : _PREFIX_BYTES])[1] < oldest_ns
    ]


def excess_sent(store: LogStore, bytes_max: int) -> list[bytes]:
    """Names of the oldest states, so many that the others take at most ``bytes_max``."""
    found = store.state_sizes(_SENT)
    over = sum(len(name) + size for name, size in found) - bytes_max
    names: list[bytes] = []
    for name, size in found:
        if over <= 0:
            break
        names.append(name)
        over -= len(name) + size
    return names
