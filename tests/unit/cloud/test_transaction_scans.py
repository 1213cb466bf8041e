"""The scans of concurrent builds may finish in any order."""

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
