"""Find messages in the cloud tier by their publisher-assigned id (idempotency key).

A window's key index is copied into state records before the window is deleted. The records are kept
while the cloud has data of that age, within a disk budget. These functions block, so call them on
pool threads.

Eviction must never leave a partition's earlier records indexed without its later ones. Append times
alone do not ensure that, because a snapshot puts old records into new windows.

| state | key | value |
|---|---|---|
| ``sent:`` | window u64, last append time i64, index key after the section byte | value of section 6 |
| ``sent:`` | 2^64 - 1, last append time i64, first and last key hash | the same, from a snapshot |
"""

import struct
from collections.abc import Iterable, Iterator
from functools import cache, partial
from itertools import batched
from typing import Final, NamedTuple

from sprawl._native import KeyQuery
from sprawl.limits import DEDUP_VALUES_PUT_MAX, KEY_WINDOWS_COUNT
from sprawl.log.index.windows import KeyMatches, Window, find_key_in_window
from sprawl.log.store.index_store import Section, section_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import StateStore

PUBLISHER_ID_STATE: Final = b"sent:"
_WINDOW_KEY: Final = struct.Struct(">Qq")
_WINDOW_LSN: Final = struct.Struct(">Q")
_PREFIX_BYTES: Final = len(PUBLISHER_ID_STATE) + _WINDOW_KEY.size
IMPORTED_WINDOW: Final = (1 << 64) - 1
_IMPORTED: Final = PUBLISHER_ID_STATE + _WINDOW_LSN.pack(IMPORTED_WINDOW)
# The key hashes of the first and the last entry in a value.
_FIRST_HASH, _LAST_HASH = slice(16, 32), slice(-56, -40)
_HASH_BYTES: Final = 16
_FIRST_IN_KEY, _LAST_IN_KEY = slice(_PREFIX_BYTES, -_HASH_BYTES), slice(-_HASH_BYTES, None)
_END_OF_SEARCH: Final = -1
_END_OF_TIME_NS: Final = (1 << 63) - 1


class IndexCoverage(NamedTuple):
    """The last append times of the oldest saved indexes. Every eviction changes one of them.

    ``imported_ns`` is of the indexes that came with snapshots. ``local_ns`` is of this node's own
    windows, or equals ``imported_ns`` if it has saved none.
    """

    local_ns: int | None
    imported_ns: int | None

    @property
    def complete_after_ns(self) -> int:
        """The append time after which the index has every uploaded record."""
        return max((at_ns for at_ns in self if at_ns is not None), default=_END_OF_TIME_NS)

    @property
    def may_have_gaps(self) -> bool:
        """Whether the index can have a partition's first records, but lack later ones.

        A slot can leave this node, and return from one that has evicted the indexes in between.
        """
        return (self.local_ns or 0) < (self.imported_ns or 0)


def publisher_id_states(store: LogStore, window: Window) -> Iterator[dict[bytes, bytes]]:
    """Yield a window's idempotency key index as batches of state records."""
    prefix = _window_prefix(store.state, window)
    section = section_key(window.first_lsn, Section.KEYS)
    values = store.index.items(section)
    for some in batched(values, DEDUP_VALUES_PUT_MAX, strict=False):
        yield {prefix + key[len(section) :]: value for key, value in some}


def _window_prefix(store: StateStore, window: Window) -> bytes:
    """Date a window no earlier than the imported indexes, whose partitions it may continue."""
    start = PUBLISHER_ID_STATE + _WINDOW_LSN.pack(window.first_lsn)
    with store.view() as states:
        if (interrupted := states.key_ge(start, start)) is not None:
            return interrupted[:_PREFIX_BYTES]
        imported = states.key_le(_IMPORTED + b"\x80", _IMPORTED)
    at_ns = max(window.newest_ns, 0 if imported is None else _newest_ns(imported))
    return PUBLISHER_ID_STATE + _WINDOW_KEY.pack(window.first_lsn, at_ns)


def _eviction_times(names: Iterable[bytes]) -> dict[bytes, int]:
    """Date sorted state keys, so that no local window is older than one before it."""
    times, local_ns = {}, 0
    for name in names:
        local_ns = max(local_ns, at_ns := _newest_ns(name))
        times[name] = at_ns if name.startswith(_IMPORTED) else local_ns
    return times


def saved_publisher_ids(store: StateStore, first: bytes) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the state key, last append time and value of each saved index from key ``first``."""
    for name, at_ns in _eviction_times(store.names(PUBLISHER_ID_STATE)).items():
        if name >= first and (value := store.get(name)):
            yield name, at_ns, value


def imported_publisher_id_states(values: Iterable[tuple[int, bytes]]) -> dict[bytes, bytes]:
    """Encode a snapshot's (last append time, value) pairs as state records."""
    return {
        PUBLISHER_ID_STATE
        + _WINDOW_KEY.pack(IMPORTED_WINDOW, at_ns)
        + value[_FIRST_HASH]
        + value[_LAST_HASH]: value
        for at_ns, value in values
    }


class PublisherIdSearch:
    """Searches the saved indexes. Call ``note_import`` after writing those of a snapshot."""

    def __init__(self, store: StateStore) -> None:
        self._store: Final = store
        self.note_import()

    def note_import(self) -> None:
        """Make the next search list the imported indexes again."""
        self._widest_ranges = cache(partial(_widest_ranges, self._store))

    def find(self, query: KeyQuery, below_lsn: int) -> KeyMatches | None:
        """Search the next few uploaded log windows below ``below_lsn``.

        Return the matching (topic id, partition, offset) tuples and the next ``below_lsn``, or None
        if no window is left. Raises LogDamaged.
        """
        if below_lsn == _END_OF_SEARCH:
            return None
        # The query verifies each value's own checksum, which is several times faster.
        with self._store.unverified_view() as states:
            for _ in range(KEY_WINDOWS_COUNT):
                newest = states.key_le(
                    PUBLISHER_ID_STATE + _WINDOW_LSN.pack(below_lsn), PUBLISHER_ID_STATE
                )
                if newest is None:
                    break
                prefix = newest[:_PREFIX_BYTES]
                (below_lsn, _) = _WINDOW_KEY.unpack(prefix[len(PUBLISHER_ID_STATE) :])
                if matches := find_key_in_window(states, prefix, query):
                    return matches[::-1], below_lsn
            else:
                return (), below_lsn
        return self._find_imported(query)

    def _find_imported(self, query: KeyQuery) -> KeyMatches | None:
        matches: list[tuple[int, int, int]] = []
        lowest, highest = query.first[:_HASH_BYTES], query.last[:_HASH_BYTES]
        widths = self._widest_ranges()
        with self._store.unverified_view() as states:
            for prefix, width in widths.items():
                # The values of several snapshots can overlap, so an earlier one may reach the hash.
                start = prefix + max(0, int.from_bytes(lowest) - width).to_bytes(_HASH_BYTES)
                while (name := states.key_ge(start, prefix)) and name[_FIRST_IN_KEY] <= highest:
                    if lowest <= name[_LAST_IN_KEY] and (value := states.get(name)):
                        matches += query.find_in(value)[0]
                    start = name + b"\0"
        return (matches[::-1], _END_OF_SEARCH) if matches else None


def _widest_ranges(store: StateStore) -> dict[bytes, int]:
    """Return the widest range of hashes in an imported value, by the key prefix of their time."""
    widths: dict[bytes, int] = {}
    for name in store.names(_IMPORTED):
        width = int.from_bytes(name[_LAST_IN_KEY]) - int.from_bytes(name[_FIRST_IN_KEY])
        prefix = name[:_PREFIX_BYTES]
        widths[prefix] = max(width, widths.get(prefix, 0))
    return widths


def index_coverage(store: StateStore) -> IndexCoverage:
    """Return the times of the oldest saved indexes."""
    with store.view() as states:
        oldest = [states.key_ge(prefix, prefix) for prefix in (PUBLISHER_ID_STATE, _IMPORTED)]
        return IndexCoverage(*(None if one is None else _newest_ns(one) for one in oldest))


def _newest_ns(name: bytes) -> int:
    return int(_WINDOW_KEY.unpack_from(name, len(PUBLISHER_ID_STATE))[1])


def expired_publisher_id_keys(store: StateStore, oldest_ns: int) -> list[bytes]:
    """Return the state keys of the saved idempotency key indexes older than ``oldest_ns``."""
    return [name for name in store.names(PUBLISHER_ID_STATE) if _newest_ns(name) < oldest_ns]


def excess_publisher_id_keys(store: StateStore, bytes_max: int) -> list[bytes]:
    """Return the oldest state keys to delete so idempotency key indexes fit in ``bytes_max``.

    Whole windows are deleted, so an index that has one key of a window has all of its keys.
    """
    sizes = dict(store.sizes(PUBLISHER_ID_STATE))
    over = sum(len(name) + size for name, size in sizes.items()) - bytes_max
    times, names = _eviction_times(sizes), list[bytes]()
    for name in sorted(times, key=times.__getitem__):
        if over <= 0 and not (names and times[name] == times[names[-1]]):
            break
        names.append(name)
        over -= len(name) + sizes[name]
    return names
