"""Scans of the windows' transactional batches: their order and their cost."""

from itertools import permutations
from types import SimpleNamespace

import pytest

from sprawl.cloud.commit.transaction_scans import TransactionScanner
from sprawl.cloud.store.transaction_index import BATCH_KIND, ENTRY

SLOT = 7


@pytest.mark.parametrize("times_ns", list(permutations([1, 2, 3])))
def test_the_newest_built_window_is_kept(times_ns, monkeypatch):
    scanner = TransactionScanner(None, SimpleNamespace(query=None))
    entry = ENTRY.pack(1, 0, 1, 0, 1, 0, 0, SLOT, BATCH_KIND)
    monkeypatch.setattr(scanner, "_read_entries", lambda _: entry)
    for newest_ns in times_ns:
        scanner._read_with_markers([SimpleNamespace(newest_ns=newest_ns, cleaned_bytes=1)], {SLOT})
    assert scanner.last_built.newest_ns == 3


def test_a_scan_does_no_work_for_each_window_that_it_has_scanned(monkeypatch):
    class Slots(dict):
        comparisons_count = 0

        def __eq__(self, other):
            Slots.comparisons_count += 1
            return super().__eq__(other)

        __hash__ = None

    windows = [SimpleNamespace(end_lsn=lsn, oldest_ns=lsn) for lsn in range(1, 1_001)]
    stored = SimpleNamespace(all=windows, overlapping=lambda lsn, _: windows[lsn:])
    log = SimpleNamespace(windows=stored, catalogue=SimpleNamespace(last_offset=max))
    scanner, read = TransactionScanner(log, SimpleNamespace(query=None)), []
    monkeypatch.setattr(scanner, "_read_entries", lambda window: read.append(window) or b"")
    for _ in range(3):
        assert scanner._oldest_sealed_ns(Slots({SLOT: 1})) is None
    assert (len(read), Slots.comparisons_count) == (1_000, 3)
