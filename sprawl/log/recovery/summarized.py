"""Select the index summaries that recovery can load in place of their windows' indexes."""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterator, Sequence
from operator import attrgetter
from typing import Final

from msgspec import Struct

from sprawl._native import Engine, has_trimmed_run, restore_summary, window_header
from sprawl.errors import LogDamaged
from sprawl.log.checkpoint.records import START_OFFSET_STATE
from sprawl.log.index.summaries import load_summary
from sprawl.log.index.window_list import Window, WindowGroup
from sprawl.log.store.state_store import StateStore, decode_counter
from sprawl.log.store.summary_store import summary_keys

_log: Final = logging.getLogger("sprawl.log")
_FIRST_LSN: Final = attrgetter("first_lsn")


class SummarizedRange(Struct, frozen=True, kw_only=True):
    """A stored summary of ``[first_lsn, end_lsn)``, without its totals, which can be large."""

    first_lsn: int
    end_lsn: int
    keys: Sequence[bytes]
    headers: Sequence[bytes]
    directory: bytes
    topics: Sequence[tuple[bytes, bytes]]
    replaces_indexes: bool

    def restore_topics(self, engine: Engine) -> None:
        """Load the topic records of the range."""
        for key, record in self.topics:
            engine.recovery.restore_topic(key, record)

    def restore_batches(self, engine: Engine, store: StateStore) -> None:
        """Load the offsets, totals and slot sequences of the range."""
        totals = load_summary(store, self.keys).totals
        assert totals is not None, "only a summary with totals replaces indexes"
        restore_summary(engine, totals.runs, totals.ttls, totals.sequences)


class Summaries:
    """The valid summaries at startup, in log order."""

    def __init__(self, ranges: Sequence[SummarizedRange] = ()) -> None:
        self._ranges: Final = ranges
        self.replacing: Final = [one for one in ranges if one.replaces_indexes]
        """The summaries whose indexes recovery neither reads nor verifies."""

    def covering(self, lsn: int) -> SummarizedRange | None:
        """Return the summary that replaces the index at a log position, if there is one."""
        at = bisect_right(self.replacing, lsn, key=_FIRST_LSN) - 1
        return self.replacing[at] if at >= 0 and lsn < self.replacing[at].end_lsn else None

    def sources(self, windows: Sequence[Window]) -> Iterator[Window | SummarizedRange]:
        """Yield ``windows``, with a summary in place of those whose indexes it replaces."""
        for window in windows:
            source = self.covering(window.first_lsn) or window
            if source.first_lsn == window.first_lsn:
                yield source

    def groups(self, windows: Sequence[Window], rebuilt: Container[int]) -> Iterator[WindowGroup]:
        """Yield the groups of ``windows``, except those with a window that starts in ``rebuilt``."""
        for one in self._ranges:
            at = bisect_left(windows, one.first_lsn, key=_FIRST_LSN)
            members = windows[at : bisect_left(windows, one.end_lsn, key=_FIRST_LSN)]
            if sum(window.first_lsn not in rebuilt for window in members) == len(one.headers):
                yield WindowGroup(members, one.directory)


def load_summaries(store: StateStore, *, discard: bool) -> Summaries:
    """Load the valid summaries, and delete the others. With ``discard``, delete all."""
    if not (stored := summary_keys(store)):
        return Summaries()
    start_offsets = b"".join(
        name.removeprefix(START_OFFSET_STATE) + decode_counter(name, value).to_bytes(8)
        for name, value in store.items(START_OFFSET_STATE)
    )
    ranges, deletes = [], list[bytes]()
    for keys in stored:
        if not discard and (found := _load_range(store, keys, start_offsets)):
            ranges.append(found)
        else:
            deletes += keys
    store.put({}, deletes)
    return Summaries(ranges)


def _load_range(
    store: StateStore, keys: Sequence[bytes], start_offsets: bytes
) -> SummarizedRange | None:
    try:
        summary = load_summary(store, keys)
    except LogDamaged as error:
        _log.warning("a corrupt index summary will be built again: %s", error.detail)
        return None
    totals = summary.totals
    return SummarizedRange(
        first_lsn=window_header(summary.headers[0])["first_lsn"],
        end_lsn=window_header(summary.headers[-1])["end_lsn"],
        keys=keys,
        headers=summary.headers,
        directory=summary.directory,
        topics=summary.topics,
        replaces_indexes=totals is not None and not has_trimmed_run(totals.runs, start_offsets),
    )
