"""The worker's own reads of the log files."""

import os

import pytest

from sprawl._native import encode_file_header
from sprawl.cloud.upload.log_reader import read_stored_ranges
from sprawl.errors import LogDamaged
from sprawl.log.store.files.layout import read_file_header
from tests.support.storage.local import Storage


@pytest.fixture
async def log(tmp_path):
    """Yield the location of one window, its last two entries, and the file that has them."""
    storage = Storage(tmp_path, 1)
    storage.open()
    for _ in range(3):
        await storage.publish("a", 1)
    await storage.tier.evict_memory()
    (window,) = storage.tier.windows.all
    stored = storage.tier.store.payloads.locate([(window.first_lsn, window.end_lsn)])
    data, entries = bytes(read_stored_ranges(stored)), []
    assert data == storage.tier.store.payloads.read(0, window.end_lsn)
    while data:
        length = int.from_bytes(data[:4], "little")
        entries.append(data[:length])
        data = data[length:]
    path = next(
        one for one in (tmp_path / "log/files").iterdir() if entries[-1] in one.read_bytes()
    )
    yield stored, entries[-2:], path
    await storage.tier.stop()


async def test_a_stale_entry_in_a_recycled_file_is_rejected(log):
    stored, (older, newest), path = log
    assert len(older) == len(newest)
    with path.open("r+b", buffering=0) as file:
        at = file.read().find(newest)
        recycled = encode_file_header(*read_file_header(path)[:4], is_first_use=False)
        os.pwrite(file.fileno(), recycled, 0)
        assert bytes(read_stored_ranges(stored)).endswith(newest)
        os.pwrite(file.fileno(), older, at)
    with pytest.raises(LogDamaged, match="log positions"):
        read_stored_ranges(stored)


async def test_a_released_file_is_reported(log):
    stored, _, path = log
    path.rename(path.with_suffix(".spare"))
    with pytest.raises(LogDamaged, match="its log file is missing"):
        read_stored_ranges(stored)
