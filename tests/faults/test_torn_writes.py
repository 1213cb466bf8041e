"""Row P1 at sector level: any subset of an extent's sectors may reach the disk.

So may any sectors of the next extent, except those of its header.

A loop device cannot tear a write like that, so these tests assemble the files that such a power
failure leaves, and recover them in this process.
"""

import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from sprawl.log.recovery import tail
from sprawl.log.store.boot_records import BootHistory, boot_state
from sprawl.log.store.files.recovery import FileRecovery
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.log_writer import JournaledWriter
from sprawl.log.store.payloads import LogBytes, is_corrupt
from tests.faults.harness import per_form
from tests.faults.saved_directory import copy_tree
from tests.faults.stored_log import log_files
from tests.models import batch, envelope
from tests.models.log_files import PAGE_BYTES, FileHeader, encode_append, find_extents
from tests.support.storage.local import open_store

pytestmark = [pytest.mark.fault, pytest.mark.P1]

_SECTOR_BYTES: Final = 512
_CASES_COUNT: Final = per_form(8, 50, 3_000)
# The entries of each commit. The first and last bypass the journal; the last has several spans.
_COMMITS: Final = (40, 1, 2, 1, 90)


def entries(first: int, count: int) -> bytes:
    """Return distinct entries of equal size, so that a stale one starts where a new one would."""
    return b"".join(
        envelope.seal(
            envelope.Envelope(1, 0, 0, 0, number, 7, 1, 0, 1),
            batch.encode([batch.Record(0, value=b"%8d" % number * 250)], number, 0),
        )
        for number in range(first, first + count)
    )


@contextmanager
def booted(directory: Path, number: int) -> Iterator[tuple[LogStore, JournaledWriter]]:
    """Recover a log after a crash, and begin the boot ``number``."""
    with open_store(directory) as store:
        journal = tail.open_journal(store, BootHistory(number, number - 1, was_clean=False))
        journal.begin(number)
        store.state.put(boot_state(number))
        yield store, JournaledWriter(store, journal)


def verified_log(store: LogStore) -> list[int | None]:
    """Return each byte of the log, or None where a scan reports corruption."""
    end_lsn = store.payloads.bounds()[1]
    found: list[int | None] = [None] * end_lsn
    for part in store.payloads.iter_range(0, end_lsn):
        if isinstance(part, LogBytes):
            found[part.lsn : part.lsn + len(part.data)] = part.data
    for step in store.payloads.scan(0, end_lsn):
        for corrupt in step.corrupt:
            found[corrupt.lsn : corrupt.end_lsn] = [None] * (corrupt.end_lsn - corrupt.lsn)
    return found


class LastExtent:
    """A log just before and just after it wrote an extent that includes journaled commits.

    With ``is_flush``, the extent has only those.
    """

    def __init__(self, folder: Path, seed: int, *, is_flush: bool = False) -> None:
        self._folder, self._draw = folder, random.Random(seed)
        self.before, self.after, live = folder / "before", folder / "after", folder / "live"
        live.mkdir()
        with booted(live, 1) as (_, writer):
            self.log = b""
            for count in _COMMITS[:-1]:
                self._commit(writer, count)
            self.acked_lsn = len(self.log)
            copy_tree(live, self.before)
            if is_flush:
                writer.flush_journal()
            else:
                self._commit(writer, _COMMITS[-1])
            copy_tree(live, self.after)
        (file,) = log_files(self.after)
        self._name, self._content = file.relative_to(self.after), file.read_bytes()
        self.previous, self.extent = find_extents(self._content)
        assert self.extent.lsn < self.acked_lsn and self.extent.end_lsn == len(self.log)

    def _commit(self, writer: JournaledWriter, count: int) -> None:
        data = entries(len(self.log), count)
        writer.put(len(self.log), [data])
        self.log += data

    def tear(self, base: Path) -> Path:
        """Copy the directory ``base``, and store only some sectors of the extent in it."""
        draw, extent = self._draw, self.extent
        sectors = range(extent.offset, extent.end_offset, _SECTOR_BYTES)
        low, high = sorted(draw.sample(range(len(sectors) + 1), 2))
        missing = draw.choice(
            [
                sectors[low:],
                sectors[:high],
                sectors[low:high],
                sectors[low : low + 1],
                [sector for sector in sectors[1:] if draw.random() < 0.5],
                [],
            ]
        )
        stale = draw.choice([self._stale_pages(), b""])
        old, content = self._content[: extent.offset] + stale, bytearray(self._content)
        header = replace(FileHeader.parse(self._content), is_first_use=not stale).encode()
        content[: len(header)] = header
        for at in missing:
            content[at : at + _SECTOR_BYTES] = old[at:][:_SECTOR_BYTES].ljust(_SECTOR_BYTES, b"\0")
        if draw.random() < 0.3:
            # The file's new size did not reach the disk either.
            content = content[: max(extent.offset, len(content.rstrip(b"\0")))]
        elif draw.random() < 0.5:
            content += self._next_extent_without_header()
        case = self._folder / "case"
        shutil.rmtree(case, ignore_errors=True)
        copy_tree(base, case)
        (case / self._name).write_bytes(content)
        return case

    def _next_extent_without_header(self) -> bytes:
        """Return some sectors of the commit that the node wrote ahead during this extent's sync."""
        header, extent = FileHeader.parse(self._content), self.extent
        assert header is not None
        whole = encode_append(header, extent.end_offset, extent.end_lsn, entries(1 << 25, 60))
        share = self._draw.choice([0.5, 1])
        return bytes(PAGE_BYTES) + b"".join(
            whole[at:][:_SECTOR_BYTES] if self._draw.random() < share else bytes(_SECTOR_BYTES)
            for at in range(PAGE_BYTES, len(whole), _SECTOR_BYTES)
        )

    def _stale_pages(self) -> bytes:
        """Return what the same commits left here before the file was recycled."""
        header, extent = FileHeader.parse(self._content), self.extent
        assert header is not None
        older = entries(1 << 20, (extent.end_lsn - extent.lsn) // len(entries(0, 1)))
        return encode_append(replace(header, salt=1), extent.offset, extent.lsn, older)


def recover_torn_extents(last: LastExtent) -> set[int]:
    """Require all or nothing, also after another crash. Return the log lengths that occurred."""
    lengths = set()
    for _ in range(_CASES_COUNT):
        case, second = last.tear(last.before), last.before.with_name("second")
        with booted(case, 2) as (store, writer):
            found = verified_log(store)
            assert found in (list(last.log[: last.acked_lsn]), list(last.log)), "partly recovered"
            # The next boot reuses the positions of a dropped extent.
            more = entries(1 << 30, 40)
            writer.put(len(found), [more])
            shutil.rmtree(second, ignore_errors=True)
            copy_tree(case, second)
        with booted(second, 3) as (store, _):
            assert verified_log(store) == found + list(more), "changed by the second crash"
        lengths.add(len(found))
    return lengths


def test_a_torn_extent_is_recovered_whole_or_not_at_all(tmp_path: Path, seed: int) -> None:
    last = LastExtent(tmp_path, seed)
    assert last.acked_lsn in recover_torn_extents(last)


def test_a_torn_journal_flush_loses_nothing(tmp_path: Path, seed: int) -> None:
    last = LastExtent(tmp_path, seed, is_flush=True)
    assert recover_torn_extents(last) == {len(last.log)}


def test_a_torn_extent_that_is_not_verified_fails_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FileRecovery, "_is_intact", lambda *_: True)
    with pytest.raises(AssertionError, match="partly recovered"):
        recover_torn_extents(LastExtent(tmp_path, seed=1))


def test_missing_sectors_of_an_acknowledged_extent_are_corruption(
    tmp_path: Path, seed: int
) -> None:
    last, corrupt_count = LastExtent(tmp_path, seed), 0
    for _ in range(_CASES_COUNT):
        with booted(last.tear(last.after), 2) as (store, _):
            found = verified_log(store)
        assert len(found) == len(last.log), "taken for a torn write"
        assert all(byte in (None, written) for byte, written in zip(found, last.log, strict=True))
        assert None not in found[: last.extent.lsn]
        corrupt_count += None in found
    assert corrupt_count


@pytest.mark.parametrize("part", ["header", "data"])
def test_a_later_header_proves_an_extent_without_the_journal(tmp_path: Path, part: str) -> None:
    last = LastExtent(tmp_path, seed=0)
    journal, (file,) = last.after / "log/journal", log_files(last.after)
    content = journal.read_bytes()
    journal.write_bytes(content[:PAGE_BYTES].ljust(len(content), b"\0"))
    at = last.previous.offset + 40 if part == "header" else last.previous.data_range[-1]
    with file.open("r+b") as stream:
        stream.seek(at)
        stream.write(b"\xff")
    with booted(last.after, 2) as (store, _):
        found = verified_log(store)
    assert None in found[: last.extent.lsn]
    assert found[last.extent.lsn :] == list(last.log[last.extent.lsn :])


def test_no_read_returns_a_stale_entry(tmp_path: Path, seed: int) -> None:
    """Replication, backups, uploads and compaction verify only an entry's own checksum."""
    last, size = LastExtent(tmp_path, seed), len(entries(0, 1))
    for _ in range(_CASES_COUNT):
        with booted(last.tear(last.after), 2) as (store, _):
            ranges = [(lsn, size) for lsn in range(0, len(last.log), size)]
            found = zip(ranges, store.payloads.read_entries(ranges), strict=True)
            for (lsn, _), data in found:
                assert is_corrupt(data) or data == last.log[lsn : lsn + size], lsn
