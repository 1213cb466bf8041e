"""Pruned data is fetched from peers, and is reported as a gap only if it is really lost."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec import msgpack

from sprawl._native import Page, slot_of
from sprawl.backup.leader import LeaderSession
from sprawl.backup.protocol import BackupRequest, BatchPage, Step
from sprawl.common.model import Absence
from sprawl.common.native_types import ReadRequest
from sprawl.errors import InvalidRequest, Unavailable
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.read.pages import CloudReadRequest
from tests.support.storage.copies import feed
from tests.support.storage.storage_nodes import (
    COUNT,
    KEPT,
    NAMES,
    PRUNED,
    StorageCluster,
    StorageNode,
    retaining_nodes,
)

TOPIC = PRUNED[0]
SLOT = slot_of(TOPIC, 0)
THREE = retaining_nodes(TOPIC)
# The topic's config record comes first.
END = COUNT + 1


@pytest.fixture
async def a(holders: StorageCluster) -> StorageNode:
    """One node of a fully pruned five-node cluster."""
    holders.prune()
    return holders["a"]


@pytest.fixture
async def follower(tmp_path: Path) -> AsyncIterator[StorageNode]:
    (tmp_path / "follower").mkdir()
    storage = StorageNode(tmp_path / "follower", 1)
    storage.open()
    yield storage
    await storage.tier.stop()


def without_three(holders: StorageCluster, *, are_members: bool) -> None:
    left = "".join(name for name in NAMES if name not in THREE)
    holders.agree(left, members=NAMES if are_members else left)


# --- Reads ---


async def test_page_needs_one_request_and_no_local_write(
    holders: StorageCluster, a: StorageNode
) -> None:
    asked_count, stored = holders.asked_count, a.stored()
    assert await a.reads_all(KEPT)
    assert holders.asked_count == asked_count
    assert await a.reads_all([TOPIC])
    assert (holders.asked_count, a.stored()) == (asked_count + 1, stored)
    assert a.tier.stats().borrowed_bytes == sum(one.length for one in a.batches(1 << SLOT))


@pytest.mark.parametrize("last", THREE)
async def test_any_retaining_node_can_serve_a_read(
    holders: StorageCluster, a: StorageNode, last: str
) -> None:
    holders.silent = set(NAMES) - {last}
    assert await a.reads_all([TOPIC])


async def test_former_storage_node_still_serves_its_data(
    holders: StorageCluster, a: StorageNode
) -> None:
    without_three(holders, are_members=True)
    assert await a.reads_all([TOPIC])


@pytest.mark.parametrize("are_holders", [True, False])
async def test_unreachable_peer_causes_an_error_not_a_gap(
    holders: StorageCluster, a: StorageNode, caplog: pytest.LogCaptureFixture, are_holders: bool
) -> None:
    if not are_holders:
        without_three(holders, are_members=True)
    holders.silent = set(THREE)
    with pytest.raises(Unavailable):
        await a.read(TOPIC)
    assert any(f"node {name} may have it" in caplog.text for name in THREE)
    assert a.tier.corruption.count == 0
    holders.silent = set()
    assert await a.reads_all([TOPIC])


async def test_unknown_membership_causes_an_error_not_a_gap(a: StorageNode) -> None:
    a.pruned.copies = None
    with pytest.raises(Unavailable):
        await a.read(TOPIC)
    assert await a.reads_all(KEPT)


async def test_data_that_no_member_has_is_reported_as_corrupt(
    holders: StorageCluster, a: StorageNode
) -> None:
    without_three(holders, are_members=False)
    assert await a.read(TOPIC) == ([], [(0, COUNT, "damaged")])
    assert [(one.first, one.end) for one in a.tier.corruption.listed] == [
        (offset, offset + 1) for offset in range(COUNT)
    ]


async def test_page_ends_before_the_first_unavailable_batch(
    holders: StorageCluster, a: StorageNode
) -> None:
    async with a.tiering.with_pruned_batches(0, [SLOT]):
        holders.silent = set(NAMES)
        page = await a.tier.reader.page(
            ReadRequest(a.batches(1 << SLOT)[0].topic_id, 0, 0, 0, COUNT, 0)
        )
    assert page is not None
    assert page.end == COUNT // 3


@pytest.mark.parametrize("fault", ["flipped", "another", "short"])
async def test_invalid_batch_is_fetched_from_another_peer(
    holders: StorageCluster, a: StorageNode, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def muddle(name: str) -> None:
        lend = holders[name].pruned.fetcher.serve_batches

        async def muddled(asked: Any) -> Sequence[bytes]:
            found: Any = await lend(asked)
            if fault == "another":
                return [*found[1:], found[0]]
            return [one[:-1] + (b"!" if fault == "flipped" else b"") for one in found]

        monkeypatch.setattr(holders[name].pruned.fetcher, "serve_batches", muddled)

    for name in THREE[:2]:
        muddle(name)
    # Rotate through all peers.
    for _ in NAMES:
        assert await a.reads_all([TOPIC])
    muddle(THREE[2])
    assert await a.read(TOPIC) == ([], [(0, COUNT, "damaged")])


async def test_peer_serves_unsealed_batches(holders: StorageCluster) -> None:
    c = holders["c"]
    await c.publish(TOPIC, 2)
    topic_id = c.batches(1 << SLOT)[0].topic_id
    found = await c.pruned.fetcher.serve_batches([(topic_id, 0, [COUNT, COUNT + 2]), (9, 0, [0])])
    assert [one if isinstance(one, Absence) else None for one in found] == [
        None,
        Absence.LACKING,
        Absence.LACKING,
    ]


async def test_oversized_request_is_rejected(
    holders: StorageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    c = holders["c"]
    first, *_ = c.batches(1 << SLOT)
    monkeypatch.setattr("sprawl.upgrade.pruning.remote_fetch.REMOTE_FETCH_BYTES_MAX", first.length)
    assert isinstance((await c.pruned.fetcher.serve_batches([(first.topic_id, 0, [0])]))[0], bytes)
    with pytest.raises(InvalidRequest, match="borrow_bytes_max"):
        await c.pruned.fetcher.serve_batches([(first.topic_id, 0, [0, 0])])


async def test_backup_has_the_pruned_batches_in_log_order(holders: StorageCluster) -> None:
    a = holders["a"]
    expected = list(a.stored().values())
    holders.prune()
    await a.tier.replica.become_replica()
    leader = LeaderSession(a.tier, a.engine)

    async def step(name: Step) -> bytes:
        return await leader.handle(msgpack.encode(BackupRequest(name, "session", "log")))

    for name in ("pause", "begin", "seal", "keep_alive"):
        await step(name)
    page = msgpack.decode(await step("entries"), type=BatchPage)
    assert (b"".join(page.entries), page.missing) == (b"".join(expected), [])
    await step("end")


# --- Log start offsets ---


async def test_start_offset_follows_retaining_nodes_and_readers_see_the_gap(
    holders: StorageCluster, a: StorageNode
) -> None:
    for name, end in zip(THREE, (5, 7, 9), strict=True):
        await holders[name].give_up(TOPIC, end)
    assert await a.read(TOPIC) == ([*range(5, COUNT)], [(0, 5, "retention")])
    assert (a.held(TOPIC)["records"], a.tier.corruption.count) == (COUNT - 5, 0)
    a = await holders.restart("a")
    assert a.held(TOPIC)["low_offset"] == 5


async def test_start_offset_waits_for_an_unreachable_retaining_node(
    holders: StorageCluster, a: StorageNode
) -> None:
    await holders[THREE[0]].give_up(TOPIC, 5)
    holders.silent = set(THREE[1:])
    with pytest.raises(Unavailable):
        await a.read(TOPIC)
    holders.silent = set()
    assert await a.reads_all([TOPIC])


async def test_start_offset_does_not_wait_for_other_unreachable_members(
    holders: StorageCluster, a: StorageNode
) -> None:
    for name in THREE:
        await holders[name].give_up(TOPIC, 5)
    holders.silent = set(NAMES) - set(THREE)
    assert await a.read(TOPIC) == ([*range(5, COUNT)], [(0, 5, "retention")])


async def test_start_offset_ignores_nodes_that_do_not_retain_the_slot(
    holders: StorageCluster, a: StorageNode
) -> None:
    (other,) = set(NAMES) - {"a", *THREE}
    await holders[other].pruned.fetcher._advance_log_start_offsets(
        holders[other].batches(1 << SLOT)
    )
    holders.agree(NAMES, members="a" + other)
    assert await a.read(TOPIC) == ([], [(0, COUNT, "damaged")])


# --- Cloud tier ---


def in_cloud(holder: StorageNode) -> CloudRange:
    """Make a node believe that all of ``TOPIC`` is in the cloud."""
    cold, topic_id = (
        CloudRange("key", b"", 0, COUNT - 1, COUNT, 1, 0, 0),
        holder.batches(1 << SLOT)[0].topic_id,
    )
    holder.pruned.fetcher._locator.cloud_range_at = lambda *place: (
        cold if place[0] == topic_id else None
    )
    return cold


async def test_cloud_only_data_is_read_from_the_cloud_and_not_refilled(
    holders: StorageCluster, a: StorageNode
) -> None:
    for name in THREE:
        there = holders[name]
        there.remove(there.batches(1 << SLOT))
        in_cloud(there)
    # Node `a` does not know about the upload yet.
    with pytest.raises(Unavailable):
        await a.read(TOPIC)
    with pytest.raises(Unavailable, match="just moved"):
        async with a.tiering.with_pruned_batches(0, [SLOT]):
            pass

    cold, wants = in_cloud(a), list[CloudReadRequest]()

    def read_cold(want: CloudReadRequest, done: Any) -> None:
        wants.append(want)
        done(Page(want.request, want.end, [], []))

    a.tier.use_cloud(read_cold, lambda **_: None)
    await a.read(TOPIC)
    assert [(want.found, want.end) for want in wants] == [(cold, COUNT)]
    stored = a.stored()
    async with a.tiering.with_pruned_batches(0, [SLOT]):
        assert (a.stored(), a.tier.corruption.count) == (stored, 0)


# --- Followers ---


async def test_follower_catches_up_from_a_pruned_leader(
    holders: StorageCluster, follower: StorageNode
) -> None:
    a = holders["a"]
    before = a.stored()
    holders.prune()
    slots = [(slot, 1) for slot in range(4_096)]
    follower.engine.replicas.follow(slots, 0, a.now_ns)
    a.replicas.lead(slots, [(0, True)], a.now_ns)
    follower.now_ns = a.now_ns
    await feed(a, follower)
    await follower.tier.evict_memory()
    assert follower.stored() == before


async def test_replication_read_distinguishes_unreachable_from_gone(
    holders: StorageCluster, a: StorageNode
) -> None:
    holders.silent = set(THREE)
    # The read stops at the first pruned entry.
    assert (await a.tier.lookups.read_stream(SLOT, 0, END, 1 << 20) or (b"", 0))[1] == 1
    with pytest.raises(Unavailable, match="may have it"):
        await a.tier.lookups.read_stream(SLOT, 1, END, 1 << 20)
    without_three(holders, are_members=False)
    assert await a.tier.lookups.read_stream(SLOT, 1, END, 1 << 20) is None


async def test_peer_distinguishes_deleted_unreceived_and_unsealed_entries(
    holders: StorageCluster,
) -> None:
    """Otherwise a lagging follower that retains the slot would be sent a needless snapshot."""
    c = holders["c"]
    await c.publish(KEPT[0], 1)
    assert await c.serve_entries(SLOT, END, END + 1) is Absence.LACKING
    assert len(c.tier.windows.all) == 1, "it seals nothing for what it has not"
    await c.publish(TOPIC, 1)
    found = await c.serve_entries(SLOT, END, END + 1)
    assert not isinstance(found, Absence)
    assert found[1] == END + 1
    await c.tier.maintenance.deleter.delete(c.tier.windows.all[0])
    assert await c.serve_entries(SLOT, END - 1, END + 1) is Absence.GONE
