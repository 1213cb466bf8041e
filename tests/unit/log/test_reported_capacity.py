"""The disk capacity that ``/store``, ``/v1/tiers`` and ``/v1/node`` report."""

import pytest

from sprawl.broker.storage.usage import store_report
from sprawl.log.store.log_store import LogStore
from tests.support.storage.local import Storage

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("configured", "expected"), [(0, 7 << 30), (1 << 24, 1 << 24)])
async def test_the_capacity_is_the_enforced_limit(tmp_path, monkeypatch, configured, expected):
    monkeypatch.setattr(LogStore, "capacity_bytes", lambda _: 7 << 30)
    directory = tmp_path / "data"
    directory.mkdir()
    storage = Storage(directory, 1, disk_bytes_max=configured)
    storage.open()
    try:
        assert store_report(storage.engine, storage.tier, None).disk.capacity_bytes == expected
    finally:
        await storage.tier.stop()
