"""Two ``Storage`` nodes, and a snapshot transfer between them."""

import pytest

from sprawl._native import slot_of
from sprawl.log.snapshot.messages import Request
from sprawl.log.snapshot.storage import DiskSnapshots
from tests.support.storage.copies import TOPICS
from tests.unit.log.replica import ALL, Replica

SLOT = slot_of("t", 0)
SLOTS = sorted({SLOT, *(slot_of(topic, 0) for topic in TOPICS)})


class Node(Replica):
    def open(self):
        super().open()
        self.snapshots = DiskSnapshots(self.engine, self.tier, self.end_tick, 0)

    def lead(self):
        self.replicas.lead(ALL, [(0, False)], self.now_ns)

    async def apply_retention(self):
        """Propose, commit and apply start offsets on disk and in memory, and reclaim space."""
        for _ in range(3):
            self.end_tick()
            await self.tier.synced.wait(self.engine.head_lsn())
            await self.tier.compact(60)

    def expect_snapshot(self):
        self.replicas.rest(ALL, self.now_ns)
        self.engine.snapshots.set_installing(SLOTS, True)
        self.engine.snapshots.commit_installed(SLOTS)


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr("sprawl.log.export.batches.SNAPSHOT_PAGE_BYTES", 40_000)
    monkeypatch.setattr("sprawl.log.export.states.SNAPSHOT_PAGE_ENTRIES_MAX", 3)
    monkeypatch.setattr("sprawl.log.catalogue.slot_export.SNAPSHOT_PAGE_BYTES", 700)
    monkeypatch.setattr("sprawl.log.snapshot.export.SNAPSHOT_PAGE_ENTRIES_MAX", 3)
    monkeypatch.setattr("sprawl.log.snapshot.export.SNAPSHOT_HOLD_S", 0)
    source, receiver = made = Node(tmp_path / "source", 1), Node(tmp_path / "receiver", 1)
    for node in made:
        node.directory.mkdir()
        node.open()
    source.lead()
    await receiver.tier.replica.become_replica()
    yield made
    for node in made:
        await node.tier.stop()


@pytest.fixture
def one_window_per_page(monkeypatch):
    monkeypatch.setattr("sprawl.log.export.batches.EXPORT_PAGE_WINDOWS_MAX", 1)


async def copy(source, receiver, between=None, mode="copy"):
    """Transfer and catch up, or return the page that rejects the transfer."""
    receiver.expect_snapshot()
    cursor = None
    while cursor != b"":
        receiver.now_ns = source.now_ns
        page = await source.snapshots.read("b", Request(SLOTS, mode, cursor or b""))
        if page.unavailable or page.corrupt:
            return page
        await receiver.snapshots.install(page)
        if between is not None:
            await between(page)
        cursor = page.cursor
    receiver.engine.snapshots.set_installing(SLOTS, False)
    return None
