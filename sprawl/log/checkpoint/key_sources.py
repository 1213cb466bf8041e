"""Find idempotency keys on disk, for the engine, which keeps only their fingerprints.

The engine knows each key's index by a number, its source. A window's source is its first position,
and stands for the window's index and for the checkpoint that replaces it. A checkpoint that is
loaded at startup or from a snapshot may hold the values of several windows, so each of its sorted
ranges gets a source above all positions.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, count, groupby
from typing import Final

from sprawl._native import Engine, JobIdReload, KeySearch, key_hash_range
from sprawl.errors import LogDamaged
from sprawl.log.checkpoint.records import dedup_state_of, dedup_state_prefix
from sprawl.log.index.windows import IndexCorrupted, Window, Windows
from sprawl.log.store.environment import View
from sprawl.log.store.index_store import Section, section_key
from sprawl.log.store.log_store import LogStore

_log: Final = logging.getLogger("sprawl.log")
_FIRST_CHECKPOINT_SOURCE: Final = 1 << 63
_HASH_MAX: Final = (1 << 128) - 1


@dataclass(slots=True)
class _SortedRange:
    """Consecutive state records of one checkpoint, whose key hashes ascend."""

    names: list[bytes]
    last_hash: int


class KeySources:
    """The sources of one log. Only ``search`` and ``reload`` may run on another thread."""

    def __init__(self, engine: Engine, store: LogStore) -> None:
        self._engine: Final = engine
        self._store: Final = store
        self._ranges: Final[dict[int, _SortedRange]] = {}
        self._numbers: Final = count(_FIRST_CHECKPOINT_SOURCE)
        self._import_ns = 0

    def next_import_ns(self, now_ns: int) -> int:
        """Return the time that names the checkpoint of a snapshot page. It never repeats."""
        self._import_ns = max(self._import_ns + 1, now_ns)
        return self._import_ns

    def load_checkpoint(self, states: Iterable[tuple[bytes, bytes]], now_ns: int) -> None:
        """Give the engine the keys in the ordered state records of one stored checkpoint.

        Raises LogDamaged.
        """
        source, current = 0, None
        for name, value in states:
            first_hash, last_hash = key_hash_range(value)
            if current is None or first_hash < current.last_hash:
                source, current = next(self._numbers), _SortedRange([], 0)
                self._ranges[source] = current
            current.names.append(name)
            current.last_hash = last_hash
            self._engine.dedup.index_keys(source, value, now_ns)

    def forget_checkpoints(self, since_ns: int) -> None:
        """Forget the checkpoints that are older than ``since_ns``."""
        for source, found in list(self._ranges.items()):
            if dedup_state_of(found.names[0]).newest_ns < since_ns:
                del self._ranges[source]

    def imported_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the first and last state key of each sorted range that may be from a snapshot."""
        prefix = dedup_state_prefix(0)
        bounds = ((found.names[0], found.names[-1]) for found in self._ranges.values())
        return [(first, last) for first, last in bounds if first.startswith(prefix)]

    def search(
        self, search: KeySearch, sources: Iterable[int], windows: Windows
    ) -> dict[int, Window | None]:
        """Look for the keys of ``search`` in ``sources``. Blocks.

        Return the sources that are corrupt, each with the window whose index can be rebuilt.
        """
        corrupt: dict[int, Window | None] = {}
        for source in sources:
            try:
                # A checkpoint is complete before the index loses a key, so read the index first.
                if source < _FIRST_CHECKPOINT_SOURCE:
                    self._search_index(search, source, windows)
                self._search_checkpoints(search, source)
            except LogDamaged as error:
                _log.warning("cannot look up idempotency keys: %s", error.detail)
                corrupt[source] = error.window if isinstance(error, IndexCorrupted) else None
        return corrupt

    def reload(self, reload: JobIdReload) -> None:
        """Give ``reload`` every value of its sources. Blocks, and raises LogDamaged."""
        for source in reload.sources():
            # The index comes first, as in a search.
            if source < _FIRST_CHECKPOINT_SOURCE:
                with self._store.index.view() as index:
                    for name in index.keys(section_key(source, Section.KEYS)):
                        reload.read(source, _value_of(index, name))
            with self._store.state.view() as states:
                for name in chain.from_iterable(self._checkpoint_ranges(source, states)):
                    reload.read(source, _value_of(states, name))

    def _search_index(self, search: KeySearch, first_lsn: int, windows: Windows) -> None:
        try:
            with self._store.index.view() as index:
                names = index.keys(section_key(first_lsn, Section.KEYS))
                _search_sorted(search, first_lsn, index, names)
        except LogDamaged as error:
            if (window := windows.containing(first_lsn)) is None:
                raise
            raise IndexCorrupted(window, error.detail) from error

    def _search_checkpoints(self, search: KeySearch, source: int) -> None:
        with self._store.state.view() as states:
            for names in self._checkpoint_ranges(source, states):
                _search_sorted(search, source, states, names)

    def _checkpoint_ranges(self, source: int, states: View) -> Iterator[list[bytes]]:
        """Yield the state keys of each sorted range of a source's checkpoints."""
        if (found := self._ranges.get(source)) is not None:
            # Dropping a slot and trimming delete single records.
            yield list(filter(states.has, found.names))
        elif source < _FIRST_CHECKPOINT_SOURCE:
            names = states.keys(dedup_state_prefix(source))
            if source == 0:
                # The checkpoints from snapshots share this position, and have their own sources.
                others = {name for one in list(self._ranges.values()) for name in one.names}
                names = [name for name in names if name not in others]
            for checkpoint, group in groupby(names, dedup_state_of):
                if checkpoint.section == Section.KEYS:
                    yield list(group)


def _value_of(view: View, name: bytes) -> memoryview:
    item = view.seek_ge(name)
    assert item is not None, "the view has this key"
    return item[1]


def _search_sorted(search: KeySearch, source: int, view: View, names: Sequence[bytes]) -> None:
    """Binary search the values ``names`` for all wanted keys at once, reading each at most once."""
    pending = [(0, len(names), 0, _HASH_MAX)]
    while pending:
        start, end, low, high = pending.pop()
        if start < end and search.wants(source, low, high):
            middle = (start + end) // 2
            first, last = search.read(source, _value_of(view, names[middle]))
            # Records with one key may span several values, so both halves include the bounds.
            pending += (start, middle, low, first), (middle + 1, end, last, high)
