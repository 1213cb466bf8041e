"""Find messages in the cloud tier by their publisher-assigned id (idempotency key).

A window's key index is copied into state records before the window is deleted. The records are kept
while the cloud has data of that age, within a disk budget. These functions block, so call them on
pool threads.

Indexes are evicted in the order of their times, which must not leave a partition's earlier records
indexed without its later ones. A snapshot puts old records into new windows, so a window's time is
raised above that of every index saved before it.

| state | key | value |
|---|---|---|
| ``sent:`` | window u64, last append time i64, index key after the section byte | value of section 6 |
| ``sent:`` | 2^64 - 1, last append time i64, bounds of the key hashes | the same, from a snapshot |
"""

import struct
from collections.abc import Iterable, Iterator
from functools import cache, partial
from itertools import batched
from typing import Final, NamedTuple

from sprawl._native import KeyQuery
from sprawl.limits import DEDUP_VALUES_PUT_MAX, KEY_WINDOWS_COUNT
from sprawl.log.index.windows import KeyMatches, Window, find_key_in_window
from sprawl.log.store.index_store import IndexStore, Section, section_key
from sprawl.log.store.state_store import StateStore

PUBLISHER_ID_STATE: Final = b"sent:"
_WINDOW_KEY: Final = struct.Struct(">Qq")
_WINDOW_LSN: Final = struct.Struct(">Q")
_PREFIX_BYTES: Final = len(PUBLISHER_ID_STATE) + _WINDOW_KEY.size
IMPORTED_WINDOW: Final = (1 << 64) - 1
_IMPORTED: Final = PUBLISHER_ID_STATE + _WINDOW_LSN.pack(IMPORTED_WINDOW)
# The key hashes of the first and the last entry in a value.
_FIRST_HASH, _LAST_HASH = slice(16, 32), slice(-56, -40)
_CHECKSUM: Final = slice(8, 16)
_HASH_BYTES: Final = 16
_HASH_MAX: Final = (1 << 128) - 1
_FIRST_IN_KEY, _LAST_IN_KEY = slice(_PREFIX_BYTES, -_HASH_BYTES), slice(-_HASH_BYTES, None)
_END_OF_SEARCH: Final = -1
_END_OF_TIME_NS: Final = (1 << 63) - 1


class IndexCoverage(NamedTuple):
    """The last append times of the oldest saved indexes, and the evictions since the start.

    ``imported_ns`` is of the indexes that came with snapshots. ``local_ns`` is of this node's own
    windows, or equals ``imported_ns`` if it has saved none. The oldest indexes may lack the hashes up to
    ``lowest_hash``, because version 0.6.0 evicted single values.
    """

    local_ns: int | None
    imported_ns: int | None
    evictions_count: int = 0
    lowest_hash: bytes = b""

    @property
    def complete_after_ns(self) -> int:
        """The append time after which the index has every uploaded record."""
        times = self.local_ns, self.imported_ns
        return max((at_ns for at_ns in times if at_ns is not None), default=_END_OF_TIME_NS)

    @property
    def may_have_gaps(self) -> bool:
        """Whether the index can have a partition's first records, but lack later ones.

        A slot can leave this node, and return from one that has evicted the indexes in between.
        """
        return (self.local_ns or 0) < (self.imported_ns or 0)

    def has_hashes_of(self, query: KeyQuery) -> bool:
        """Return whether the oldest indexes are certain to have their matches of a query."""
        return query.first[:_HASH_BYTES] > self.lowest_hash


def newest_saved_ns(store: StateStore) -> int:
    """Return the latest time of any saved index, or 0."""
    return max(map(_newest_ns, store.names(PUBLISHER_ID_STATE)), default=0)


def index_time_ns(store: StateStore, window: Window, after_ns: int) -> int:
    """Return the time under which to save a window. ``after_ns`` is that of the index before it."""
    prefix = PUBLISHER_ID_STATE + _WINDOW_LSN.pack(window.first_lsn)
    with store.view() as states:
        interrupted = states.key_ge(prefix, prefix)
    return max(window.newest_ns, after_ns + 1) if interrupted is None else _newest_ns(interrupted)


def publisher_id_states(
    store: IndexStore, window: Window, at_ns: int
) -> Iterator[dict[bytes, bytes]]:
    """Yield a window's idempotency key index as batches of state records. See ``index_time_ns``."""
    prefix = PUBLISHER_ID_STATE + _WINDOW_KEY.pack(window.first_lsn, at_ns)
    section = section_key(window.first_lsn, Section.KEYS)
    values = store.items(section)
    for some in batched(values, DEDUP_VALUES_PUT_MAX, strict=False):
        yield {prefix + key[len(section) :]: value for key, value in some}


def saved_publisher_ids(store: StateStore, first: bytes) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the state key, last append time and value of each saved index from key ``first``."""
    for name in store.names(PUBLISHER_ID_STATE):
        if name >= first and (value := store.get(name)):
            yield name, _newest_ns(name), value


def imported_publisher_id_states(values: Iterable[tuple[int, bytes]]) -> dict[bytes, bytes]:
    """Encode a snapshot's (last append time, value) pairs as state records."""
    states = {}
    for at_ns, value in values:
        # Several values can have the same range, such as those with one message key's history.
        last = min(int.from_bytes(value[_LAST_HASH]) + int.from_bytes(value[_CHECKSUM]), _HASH_MAX)
        prefix = PUBLISHER_ID_STATE + _WINDOW_KEY.pack(IMPORTED_WINDOW, at_ns)
        states[prefix + value[_FIRST_HASH] + last.to_bytes(_HASH_BYTES)] = value
    return states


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
                if newest is None or _newest_ns(newest) < query.since_ns:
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
                if _newest_ns(prefix) < query.since_ns:
                    continue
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


def index_coverage(store: StateStore, evictions_count: int) -> IndexCoverage:
    """Return the times of the oldest saved indexes."""
    with store.view() as states:
        oldest = [states.key_ge(prefix, prefix) for prefix in (PUBLISHER_ID_STATE, _IMPORTED)]
    local_ns, imported_ns = (None if one is None else _newest_ns(one) for one in oldest)
    hashes = (one[_PREFIX_BYTES:][:_HASH_BYTES] for one in oldest if one is not None)
    return IndexCoverage(local_ns, imported_ns, evictions_count, max(hashes, default=b""))


def window_of_saved(name: bytes) -> int:
    """Return the first position of the window whose index has a state key, or ``IMPORTED_WINDOW``."""
    return int(_WINDOW_KEY.unpack_from(name, len(PUBLISHER_ID_STATE))[0])


def _newest_ns(name: bytes) -> int:
    return int(_WINDOW_KEY.unpack_from(name, len(PUBLISHER_ID_STATE))[1])


def expired_publisher_id_keys(store: StateStore, oldest_ns: int) -> list[bytes]:
    """Return the state keys of the saved idempotency key indexes older than ``oldest_ns``."""
    return [name for name in store.names(PUBLISHER_ID_STATE) if _newest_ns(name) < oldest_ns]


def excess_publisher_id_keys(store: StateStore, bytes_max: int) -> list[bytes]:
    """Return the oldest state keys to delete so idempotency key indexes fit in ``bytes_max``.

    Whole windows are deleted, so an index that has one key of a window has all of its keys.
    """
    found = sorted(store.sizes(PUBLISHER_ID_STATE), key=lambda item: _newest_ns(item[0]))
    over = sum(len(name) + size for name, size in found) - bytes_max
    names: list[bytes] = []
    for name, size in found:
        if over <= 0 and not (names and _newest_ns(name) == _newest_ns(names[-1])):
            break
        names.append(name)
        over -= len(name) + size
    kept = [name for name, _ in found[len(names) :]]
    has_evicted_local = any(not name.startswith(_IMPORTED) for name in names)
    # Without a local index, the coverage would not show that the imported ones have gaps.
    is_gap_hidden = has_evicted_local and all(name.startswith(_IMPORTED) for name in kept)
    return names + kept if is_gap_hidden else names
