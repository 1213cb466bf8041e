"""An upload has a transaction index only if the node has every marker that it needs."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from sprawl.cloud.commit.transaction_scans import TransactionScanner
from sprawl.cloud.store.layout import TOPICS_PREFIX
from sprawl.cloud.store.transaction_index import BuildTransactions, decode_index
from sprawl.cloud.tools.state_objects import decode_records
from tests.support.storage.local import Storage
from tests.unit.cloud.tiering import EACH, running, upload_until


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize("lacks_marker", [False, True])
async def test_the_index_is_omitted_if_a_marker_may_be_missing(
    worker, place, tmp_path: Path, monkeypatch, lacks_marker
):
    if lacks_marker:
        monkeypatch.setattr(
            TransactionScanner, "entries_with_markers", AsyncMock(return_value=None)
        )
    (tmp_path / "log").mkdir()
    storage, records = Storage(tmp_path / "log", 1, cloud_age_s=3_600), {}
    storage.open()
    async with running(storage, worker, place) as cloud:
        await storage.publish("a", EACH)
        await upload_until(storage, cloud, lambda: cloud.stats().moved_windows > 0)
        prefix = cloud.recorder.prefix
        (found,) = await prefix.objects(TOPICS_PREFIX)
        decode_records(found.key, await prefix.get(found.key), records)
    await storage.tier.stop()
    assert decode_index(records) == (None if lacks_marker else BuildTransactions())
