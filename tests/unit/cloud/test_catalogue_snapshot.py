"""A slot snapshot copies the cloud catalogue, also if one of the nodes restarts meanwhile."""

import pytest

from sprawl.log.snapshot.messages import PageContent, Request, decode
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.tiering import running, upload
from tests.unit.log.snapshot import transfer
from tests.unit.log.snapshot.transfer import SLOTS

pytestmark = [pytest.mark.medium, pytest.mark.parametrize("kind", ["folder"])]
nodes = transfer.nodes
TOPICS = "t", "busy", "quiet"
TTL_S = 30 * 86_400


@pytest.fixture
async def tiered_nodes(nodes, worker, place, tmp_path, monkeypatch):
    monkeypatch.setattr("sprawl.log.catalogue.slot_export.SNAPSHOT_PAGE_ENTRIES_MAX", 2)
    (directory := tmp_path / "tiered").mkdir()
    tiered = Storage(directory, 1, cloud_age_s=3_600)
    tiered.open()
    async with running(tiered, worker, place) as cloud:
        tiered.engine.topics.put("busy", {"ttl_s": TTL_S})
        await upload(tiered, cloud, quiet=1)
        for _ in range(4):
            await upload(tiered, cloud, t=1, busy=2)
    await tiered.tier.stop()
    for node, path in zip(nodes, (directory, None), strict=True):
        node.cloud_age_s, node.now_ns = tiered.cloud_age_s, tiered.now_ns
        await node.restart(path)
    nodes[0].lead()
    return nodes


@pytest.mark.long
async def test_an_interrupted_transfer_copies_each_range_once(tiered_nodes):
    source, receiver = tiered_nodes
    receiver.expect_snapshot()
    cursor, pages_count = None, 0
    while cursor != b"":
        page = await source.snapshots.read("b", Request(SLOTS, "copy", cursor or b""))
        await receiver.snapshots.install(page)
        cursor, records = page.cursor, decode(page.content, PageContent).cloud
        pages_count += bool(records)
        await receiver.restart()
        receiver.expect_snapshot()
        await receiver.snapshots.install(page)
    receiver.engine.snapshots.set_installing(SLOTS, False)
    assert pages_count > 4
    for _ in range(2):
        assert [receiver.held(topic)["records"] for topic in TOPICS] == [4, 8, 1]
        assert list(map(receiver.totals, TOPICS)) == list(map(source.totals, TOPICS))
        await receiver.restart()
    receiver.now_ns += (TTL_S + 60) * SECOND
    receiver.engine.sweep(receiver.now_ns)
    await receiver.tier.maintain()
    assert [receiver.held(topic)["records"] for topic in TOPICS] == [4, 0, 1]
