"""Scan the stored log at startup to find its windows, its end and any corruption.

Every index is verified, unless a summary replaces it, and a corrupt one is rebuilt from the log.
Every entry of the unsealed tail is verified. Corrupt ranges are always recorded and reported.
Nothing on disk is changed until all of it has been read. See docs/design/storage.md.
"""

import heapq
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, pairwise
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl._native import window_header
from sprawl.errors import LogDamaged
from sprawl.log.checkpoint.dropped_partitions import removal_transactions
from sprawl.log.checkpoint.records import (
    cleaned_windows,
    subscriptions_end,
)
from sprawl.log.index.builder import rebuild_index
from sprawl.log.index.floors import DROPPING_STATE, finish_drop, load_floors
from sprawl.log.index.windows import Window, verify_index, window_of
from sprawl.log.recovery.lost_entries import (
    forced_seal_lsn,
    known_corruption,
    load_losses,
    load_position_counts,
)
from sprawl.log.recovery.summarized import Summaries
from sprawl.log.store.boot_records import BootHistory, was_clean_shutdown
from sprawl.log.store.index_store import WINDOW_KEY_BYTES, Item, window_key
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.log.store.payloads import Corruption, PayloadStore
from sprawl.log.store.state_store import StateStore
from sprawl.log.store.summary_store import summary_keys

if TYPE_CHECKING:
    from sprawl._native import _WindowHeader

_NO_SUMMARIES: Final = Summaries()
_log: Final = logging.getLogger("sprawl.log")
UNCLEAN_STATE: Final = b"unclean"
"""State key: the log positions of unclean shutdowns, each with a count."""


class UnindexedCorruption(LogDamaged):
    """A replica's log has corrupt entries that no index describes, so its position is uncertain."""


class ScannedLog(Struct, frozen=True):
    """The result of scanning a stored log.

    ``built`` holds new indexes, by window start, for the unsealed tail and for windows with a
    corrupt index. They replace the ``stale`` keys.

    ``unclean`` lists the position and count of all unclean shutdowns, and ``corrupt_lsns`` the ends
    of all known corrupt ranges. ``corrupt`` holds the ranges found by this scan, and ``lost_lsns`` the
    ascending starts of all ranges that the new indexes omit.

    On a replica, ``[end_lsn, tail_end_lsn)`` is the tail that other nodes have yet to confirm.
    ``was_clean`` is True if the last shutdown was clean.
    """

    windows: tuple[Window, ...]
    end_lsn: int
    built: Mapping[int, Sequence[Item]]
    stale: tuple[bytes, ...]
    unclean: tuple[tuple[int, int], ...]
    corrupt_lsns: tuple[int, ...]
    corrupt: tuple[Corruption, ...]
    tail_end_lsn: int = 0
    was_clean: bool = False
    summaries: Summaries = _NO_SUMMARIES
    lost_lsns: tuple[int, ...] = ()

    @property
    def is_corrupt(self) -> bool:
        """Whether this scan found corruption."""
        return bool(self.corrupt)

    @property
    def sealed_lsn(self) -> int:
        """The end of the last window, including one built from the tail."""
        return self.windows[-1].end_lsn if self.windows else self.end_lsn


class LogLayout(Struct, frozen=True):
    """The ``windows`` with a valid index, and the ``unindexed`` ranges, which include the tail."""

    windows: Sequence[Window]
    unindexed: Sequence[tuple[int, int]]
    sealed_lsn: int
    end_lsn: int


def read_layout(store: LogStore) -> LogLayout:
    """Verify the indexes of a log, without reading its entries. Raises LogDamaged."""
    index = _read_index(store)
    end_lsn = max(store.payloads.bounds()[1], index.end_lsn)
    ranges = [(start, end) for start, end, _ in (*index.unindexed, (index.end_lsn, end_lsn, ""))]
    unindexed = [(start, end) for start, end in ranges if start < end]
    return LogLayout(index.windows, unindexed, index.end_lsn, end_lsn)


def remove_dropped_slots(store: LogStore) -> None:
    """Finish an interrupted drop in the indexes and the deduplication checkpoints.

    Both can have gigabytes, so this uses many transactions. Raises LogDamaged.
    """
    if store.state.get(DROPPING_STATE) is not None:
        index = _read_index(store)
        # Only a rebuild removes the slots from a corrupt index, and a summary would prevent it.
        if index.unindexed or index.end_lsn < subscriptions_end(store.state):
            store.state.put({}, chain.from_iterable(summary_keys(store.state)))
        finish_drop(store, index.windows, ())
    for changes in removal_transactions(store.state):
        store.state.put(*changes)


def scan_log(
    store: LogStore, boots: BootHistory, summaries: Summaries = _NO_SUMMARIES
) -> ScannedLog:
    """Scan the log at startup, verifying its index and unsealed tail.

    ``boots`` is the boot history from ``node.json``. Raises StartError if it does not match the
    log, and LogDamaged for unrecoverable corruption. Writes only to finish an interrupted drop.
    """
    index = _read_index(store, summaries)
    sealed_lsn = index.end_lsn
    end_lsn = max(store.payloads.bounds()[1], sealed_lsn)
    was_clean = was_clean_shutdown(store, boots, end_lsn)
    tail_end_lsn, is_replica = end_lsn, store.state.get(REPLICA_STATE) is not None
    if is_replica:
        # Leave the possibly uncommitted tail unsealed, so that it can be truncated.
        end_lsn = max(
            sealed_lsn,
            min(end_lsn, max(subscriptions_end(store.state), forced_seal_lsn(store.state))),
        )
    windows = list(index.windows)
    built: dict[int, Sequence[Item]] = {}
    found: list[Corruption] = []
    lost_lsns: list[int] = []
    accepted = [(one.lsn, one.end_lsn) for one in load_losses(store.state) if not one.is_indexed]
    tail = [(sealed_lsn, end_lsn, index.fault)] if end_lsn > sealed_lsn else []
    if sealed_lsn < (settled_lsn := subscriptions_end(store.state)) < end_lsn:
        # The newest windows lost their headers. Rebuild them separately from the tail, because
        # their subscription records may be older than the checkpoint.
        tail = [(sealed_lsn, settled_lsn, index.fault), (settled_lsn, end_lsn, index.fault)]
    for first_lsn, stop_lsn, fault in _split_at_floors(store.state, [*index.unindexed, *tail]):
        skip = [bounds for bounds in accepted if first_lsn <= bounds[0] < stop_lsn]
        corrupt = [
            one
            for one in find_corruption(store.payloads, first_lsn, stop_lsn)
            if not any(start <= one.lsn < end for start, end in skip)
        ]
        if corrupt and is_replica:
            raise _unindexed_corruption(store)
        if corrupt and (missing := _missing_files(store)):
            # An index without these entries would make their loss permanent.
            raise LogDamaged(
                f"log files are missing: {missing}; put them back, or create empty files with "
                "these names to start without their messages"
            )
        found += corrupt
        skip = sorted([*skip, *((one.lsn, one.end_lsn) for one in corrupt)])
        lost_lsns += (start for start, _ in skip)
        rebuilt = rebuild_index(store, first_lsn, stop_lsn, skip)
        built[first_lsn] = rebuilt.items
        windows.append(window_of(rebuilt.header, rebuilt.cleaned_bytes))
        if fault:
            _log.warning("index of window %d is being rebuilt from the log: %s", first_lsn, fault)
    windows.sort(key=lambda window: window.first_lsn)
    unclean = dict(load_position_counts(store.state, UNCLEAN_STATE))
    if is_replica:
        if find_corruption(store.payloads, end_lsn, tail_end_lsn):
            raise _unindexed_corruption(store)
        # A replica skips no offsets after a crash, because its peers know which were assigned.
        # Skips from before it became a replica apply on all nodes.
    elif not was_clean and end_lsn > 0:
        # Count every crash, even at the same position: readers may have seen unsynced messages.
        unclean[end_lsn] = unclean.get(end_lsn, 0) + 1
    return ScannedLog(
        windows=finish_drop(store, windows, built),
        end_lsn=end_lsn,
        built=built,
        stale=tuple(index.stale),
        unclean=tuple(unclean.items()),
        corrupt_lsns=known_corruption(store.state, [one.end_lsn for one in found]),
        corrupt=tuple(found),
        tail_end_lsn=tail_end_lsn,
        was_clean=was_clean,
        summaries=summaries,
        lost_lsns=tuple(sorted(lost_lsns)),
    )


def _unindexed_corruption(store: LogStore) -> UnindexedCorruption:
    cause = f" (missing files: {missing})" if (missing := _missing_files(store)) else ""
    return UnindexedCorruption(f"the log under {store.path} is corrupt{cause}")


def _missing_files(store: LogStore) -> str:
    return ", ".join(map(str, store.missing_files()))


def _split_at_floors(
    store: StateStore, ranges: Sequence[tuple[int, int, str]]
) -> Iterator[tuple[int, int, str]]:
    """Split (start, end, fault) ranges whose window boundaries were lost. No window spans a floor."""
    floors = sorted(set(load_floors(store).values()))
    for start, end, fault in ranges:
        for bounds in pairwise([start, *(lsn for lsn in floors if start < lsn < end), end]):
            yield *bounds, fault


@dataclass(slots=True)
class _IndexScanResult:
    """The result of verifying the index of the sealed log, which ends at ``end_lsn``.

    ``windows`` have a valid index. ``unindexed`` holds the start, end and fault of the other
    windows, and ``stale`` their leftover keys. ``fault`` describes corruption after ``end_lsn``.
    """

    end_lsn: int
    windows: list[Window] = field(default_factory=list)
    unindexed: list[tuple[int, int, str]] = field(default_factory=list)
    stale: list[bytes] = field(default_factory=list)
    fault: str = ""


def _read_headers(
    store: LogStore, summaries: Summaries
) -> Iterable[tuple[bytes, _WindowHeader | None, str]]:
    """Yield each window's key prefix, its header and the fault of its index, in log order."""

    def skip_to(key: bytes) -> bytes | None:
        found = summaries.covering(
            int.from_bytes(key[:WINDOW_KEY_BYTES].ljust(WINDOW_KEY_BYTES, b"\0"))
        )
        return None if found is None else window_key(found.end_lsn)

    indexes = groupby(store.index.items(b"", skip_to), lambda item: item[0][:WINDOW_KEY_BYTES])
    headers = (window_header(value) for one in summaries.replacing for value in one.headers)
    return heapq.merge(
        ((prefix, *verify_index(values)) for prefix, values in indexes),
        ((window_key(header["first_lsn"]), header, "") for header in headers),
        key=itemgetter(0),
    )


def _read_index(store: LogStore, summaries: Summaries = _NO_SUMMARIES) -> _IndexScanResult:
    """Verify the indexes. Raise LogDamaged if two windows overlap.

    A window without a header is assumed to end at the next window that has one.
    """
    start_lsn, cleaned = store.start_lsn(), cleaned_windows(store.state)
    index = _IndexScanResult(start_lsn)
    for prefix, header, fault in _read_headers(store, summaries):
        first_lsn = int.from_bytes(prefix.ljust(WINDOW_KEY_BYTES, b"\0"), "big")
        end_lsn = first_lsn if header is None else header["end_lsn"]
        if max(first_lsn + 1, end_lsn) <= start_lsn:
            # Left over from a window deletion that a crash interrupted.
            continue
        if fault:
            keys = (key for key, _ in store.index.items(prefix))
            index.stale += [key for key in keys if key[:WINDOW_KEY_BYTES] == prefix]
        if header is None:
            index.fault = index.fault or fault
            continue
        if first_lsn < index.end_lsn:
            raise LogDamaged(
                f"log windows overlap: one ends at {index.end_lsn}, the next begins at {first_lsn}"
            )
        if first_lsn > index.end_lsn:
            index.unindexed.append((index.end_lsn, first_lsn, index.fault or "it is missing"))
        if fault:
            index.unindexed.append((first_lsn, end_lsn, fault))
        else:
            index.windows.append(window_of(header, cleaned.get(first_lsn, 0)))
        index.end_lsn, index.fault = end_lsn, ""
    return index


def find_corruption(store: PayloadStore, first_lsn: int, end_lsn: int) -> list[Corruption]:
    """Scan ``[first_lsn, end_lsn)``, and log and return the details of each corrupt range."""
    steps = store.scan(first_lsn, end_lsn, requires_end=False)
    found = [corruption for step in steps for corruption in step.corrupt]
    for one in found:
        _log.error(
            "corrupt log: positions %d to %d hold no valid batch: %s",
            one.lsn,
            one.end_lsn,
            one.why,
            extra={"header": one.header} if one.header else {},
        )
    return found
