"""Write the slots of all leaders as one log, which a single node can open."""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec import msgpack

from sprawl._native import EntryMerger, StartOffsets, summarize_entries
from sprawl.backup.archive import ENTRIES_PREFIX, STATES_FILE, Digest, summary_name, write_file
from sprawl.backup.base import BaseBackup
from sprawl.backup.feature_level import LEVEL_STATE
from sprawl.backup.state_files import write_states
from sprawl.limits import MIB, SLOTS_COUNT, WINDOW_BYTES
from sprawl.log.checkpoint.publisher_ids import IMPORTED_WINDOW, PUBLISHER_ID_STATE
from sprawl.log.checkpoint.records import DEDUP_STATE, sequence_states, subscriptions_state
from sprawl.log.store.log_store import LOG_START_STATE, LogStore
from sprawl.log.store.state_store import encode_counter

# The positions below this one number the key indexes of the leaders' windows.
_FIRST_LSN: Final = 1 << 32
# Retention deletes whole windows, so even a small log needs several.
_WINDOWS_COUNT_MIN: Final = 16
_WINDOW_ID_AND_TIME: Final = struct.Struct(">Qq")


class MergedLog:
    """Writes the log files of a backup below ``folder``. The empty ``store`` collects the states.

    Entries up to their slot's upload watermark are skipped. The others are renumbered, because
    state records replace those of internal topics. No slot starts at sequence 0, so a new replica
    gets a snapshot, which includes those records.
    """

    def __init__(
        self, folder: Path, store: LogStore, watermarks: Mapping[int, int], estimated_bytes: int
    ) -> None:
        self._window_bytes: Final = min(
            WINDOW_BYTES, max(MIB, estimated_bytes // _WINDOWS_COUNT_MIN)
        )
        self._folder: Final = folder
        self._store: Final = store
        # These describe the temporary store itself, such as its format.
        self._excluded_states: Final = frozenset(store.state.names(b""))
        self._watermarks: Final[dict[int, int]] = {}
        self._window_numbers: Final[dict[tuple[str, bytes, int], int]] = {}
        self._files: Final[dict[str, Digest]] = {}
        self._unwritten_entries: Final[list[bytes]] = []
        self.restart(watermarks)

    def restart(self, watermarks: Mapping[int, int]) -> None:
        """Delete all entries merged so far, and continue above these upload watermarks."""
        while self._files:
            (self._folder / self._files.popitem()[0]).unlink()
        self._unwritten_entries.clear()
        self._window_lsn = self._end_lsn = _FIRST_LSN
        self._watermarks.update(watermarks)
        self._merger = EntryMerger(self._watermarks)
        sequences = ((slot, self._watermarks.get(slot, 0), 0) for slot in range(SLOTS_COUNT))
        self._store.state.put(sequence_states(sequences))

    def put_states(self, node_id: str, states: Iterable[tuple[bytes, bytes]]) -> None:
        """Store a page of a leader's state records."""
        self._store.environment.grow_map_if_needed()
        records = {self._unique_key(node_id, name): value for name, value in states}
        if LEVEL_STATE in records and (earlier := self._store.state.get(LEVEL_STATE)):
            # The levels of the leaders differ while an upgrade is finalized.
            records[LEVEL_STATE] = max(records[LEVEL_STATE], earlier, key=int)
        self._store.state.put(records)

    def _unique_key(self, node_id: str, name: bytes) -> bytes:
        for prefix in (DEDUP_STATE, PUBLISHER_ID_STATE):
            if name.startswith(prefix):
                window, newest_ns = _WINDOW_ID_AND_TIME.unpack_from(name, len(prefix))
                number = self._window_numbers.setdefault(
                    (node_id, prefix, window), len(self._window_numbers)
                )
                # Lookups recognize imported indexes by their window, so their time is varied.
                is_imported = prefix == PUBLISHER_ID_STATE and window == IMPORTED_WINDOW
                unique = (window, newest_ns + number) if is_imported else (number, newest_ns)
                return (
                    prefix
                    + _WINDOW_ID_AND_TIME.pack(*unique)
                    + name[len(prefix) + _WINDOW_ID_AND_TIME.size :]
                )
        return name

    def reuse(self, base: BaseBackup, name: str, starts: StartOffsets) -> None:
        """Append the records from ``starts`` on in one of the base's files. Call before ``merge``."""
        if (entries := base.filter_entries(name, starts)) is not None:
            self._append(entries)
            return
        self._write_window()
        new_name = self._next_file_name()
        for source, target in (name, new_name), (summary_name(name), summary_name(new_name)):
            self._files[target] = base.link(source, self._folder / target)
        self._window_lsn = self._end_lsn = self._end_lsn + base.files[name].size_bytes

    def merge(self, leaders: Sequence[Iterator[bytes]]) -> None:
        """Merge the leaders' pages of entries by append time. Raises LogDamaged."""
        pages = {leader: memoryview(b"") for leader in leaders}
        while pages := _replace_consumed_pages(pages):
            wanted_bytes = self._window_lsn + self._window_bytes - self._end_lsn
            merged, consumed = self._merger.merge(list(pages.values()), wanted_bytes)
            for leader, size in zip(pages, consumed, strict=True):
                pages[leader] = pages[leader][size:]
            self._append(merged)

    def finish(self) -> tuple[dict[str, Digest], int]:
        """Write the last window and the states. Return the files and the end of the log."""
        self._write_window()
        state = self._store.state
        state.put(
            subscriptions_state(self._end_lsn) | {LOG_START_STATE: encode_counter(_FIRST_LSN)}
        )
        states = (record for record in state.items() if record[0] not in self._excluded_states)
        return {STATES_FILE: write_states(self._folder, states)} | self._files, self._end_lsn

    def _append(self, entries: bytes) -> None:
        self._unwritten_entries.append(entries)
        self._end_lsn += len(entries)
        if self._end_lsn - self._window_lsn >= self._window_bytes:
            self._write_window()

    def _next_file_name(self) -> str:
        return f"{ENTRIES_PREFIX}{self._window_lsn:020}"

    def _write_window(self) -> None:
        name, entries = self._next_file_name(), b"".join(self._unwritten_entries)
        self._unwritten_entries.clear()
        if not entries:
            return
        self._files[name] = write_file(self._folder / name, [entries])
        name, summary = summary_name(name), msgpack.encode(summarize_entries(entries))
        self._files[name] = write_file(self._folder / name, [summary])
        self._window_lsn = self._end_lsn


def _replace_consumed_pages(
    pages: Mapping[Iterator[bytes], memoryview],
) -> dict[Iterator[bytes], memoryview]:
    """Replace each consumed page with its leader's next one. Omit the leaders that have no more."""
    refilled = {leader: rest or _next_page(leader) for leader, rest in pages.items()}
    return {leader: page for leader, page in refilled.items() if page}


def _next_page(leader: Iterator[bytes]) -> memoryview:
    return memoryview(next((page for page in leader if page), b""))
