"""The coordinator's cloud tier alongside another slot leader, with real logs and connections."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from sprawl._native import SegmentManifest, slot_of
from sprawl.cloud.commit import slot_leaders
from sprawl.cloud.commit.slot_requests import Append, SlotRequest
from sprawl.cloud.plan.planner import List, Listed
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.upload.window_tracker import local_window
from sprawl.errors import Unavailable
from sprawl.log.catalogue.manifest_records import slot_records
from sprawl.worker.host import Worker
from tests.unit.cloud.replica_pair import (
    ONE,
    THEIRS,
    TWO,
    apply_table,
    is_equal,
    replicating,
    slot_table,
    two,
)
from tests.unit.cloud.tiering import (
    EACH,
    TOPICS,
    cancel_tasks,
    corrupt_message,
    until,
    write,
)

pytestmark = [pytest.mark.parametrize("kind", ["folder"]), pytest.mark.timeout(120)]


def records(built: Any) -> int:
    """Count the messages in a build."""
    pieces = (piece for _, of_slot in built.records for _, piece in of_slot[:-1])
    return sum(SegmentManifest(piece).records for piece in pieces)


async def test_records_from_a_non_coordinator_are_rejected(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path) as (one, other):
        peers = other.cloud._connection.coordinator._peers()
        assert peers is not None
        request = SlotRequest({0: 1}, Append(dict(slot_records([(0, 0, 0, 0)], []))))
        head_lsn = one.storage.engine.head_lsn()
        with pytest.raises(Unavailable, match="is no longer the coordinator"):
            await peers.call(ONE, request)
        assert one.storage.engine.head_lsn() == head_lsn


async def test_append_retries_during_a_leader_change(
    worker: Worker, place: StoreLocation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot_leaders, "LEADER_WAIT_S", 60)
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        slot = slot_of(THEIRS[0], 0)
        replicas = other.storage.engine.replicas
        replicas.rest([(slot, 1)], other.storage.now_ns)
        one.cloud.lead(1)
        watermark = slot_records([(slot, 0, 0, 0)], [])
        appending = asyncio.ensure_future(
            one.cloud.recorder.commit_records(watermark, 1, waits=True)
        )
        await asyncio.wait({appending}, timeout=0.1)
        assert not appending.done()
        replicas.lead([(slot, 1)], [(0, True)], other.storage.now_ns)
        assert await appending == set()
        assert other.cloud.catalogue.watermark(slot) == 0


async def test_new_coordinator_catches_up_before_cleanup(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path, coordinator=TWO) as (one, other):
        async with replicating(one, other):
            await one.storage.publish(TOPICS[-1], EACH)
            await until(lambda: is_equal(one, other))
            await one.storage.tier.evict_memory()
        # Simulate an earlier coordinator's commit that reached the first node and a third replica.
        one.cloud.lead(1)
        built = await one.cloud._uploads.builder.build(
            local_window(one.storage.tier.windows.all[-1])
        )
        apply_table(one, slot_table(TWO), is_counted=False)
        writing = asyncio.ensure_future(write(one.storage))
        await one.cloud.slots.log.append([one for one in built.records if one[0]])
        await cancel_tasks(writing)
        other.cloud.lead(2)
        listing = asyncio.ensure_future(other.cloud._uploads.uploader._perform(List()))
        await asyncio.wait({listing}, timeout=0.1)
        assert not listing.done()
        async with replicating(one, other):
            listed = await listing
        assert isinstance(listed, Listed)
        assert built.name in listed.named


async def test_build_fetches_corrupt_batches_from_peers(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    topic = TOPICS[-1]
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        await one.storage.publish(topic, 3)
        await until(lambda: is_equal(one, other))
        await one.storage.tier.evict_memory()
        one.cloud.lead(1)
        window = next(w for w in one.storage.tier.windows.all if w.records >= 3)
        await corrupt_message(one.storage, b"2....")
        built = await one.cloud._uploads.builder.build(local_window(window))
        assert records(built) == 3
        # No replica has an intact copy.
        await corrupt_message(other.storage, b"2....")
        assert records(await one.cloud._uploads.builder.build(local_window(window))) == 2
        # It is unknown whether the peer has an intact copy.
        await other.node.links.stop()
        with pytest.raises(Unavailable, match="did not return it"):
            await one.cloud._uploads.builder.build(local_window(window))


async def test_an_open_build_blocks_only_its_unavailable_slots(
    worker, place, tmp_path, monkeypatch
):
    monkeypatch.setattr(slot_leaders, "LEADER_WAIT_S", 0.2)
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        ours, theirs = slot_of(TOPICS[-1], 0), slot_of(THEIRS[0], 0)
        recorder = one.cloud.recorder
        one.cloud.lead(1)
        await recorder.catch_up()
        other.storage.engine.set_slots(slot_table(ONE).without_leaders([theirs]))
        records = slot_records([(ours, 0, 0, 0), (theirs, 0, 0, 0)], [])
        await recorder.commit_builds({"a" * 32: dict(records)}, 1)
        await recorder.finish_builds(1, [ours])
        assert (one.cloud.catalogue.watermark(ours), other.cloud.catalogue.watermark(theirs)) == (
            0,
            -1,
        )
        with pytest.raises(Unavailable, match=f"such as {theirs}"):
            await recorder.finish_builds(1, [theirs])
        assert (await one.cloud.janitor.clean_up()).is_postponed

        other.storage.engine.set_slots(slot_table(ONE))
        assert not (await one.cloud.janitor.clean_up()).is_postponed
        assert other.cloud.catalogue.watermark(theirs) == 0
        assert not recorder.has_open_builds


async def test_a_slot_that_missed_a_build_gets_no_later_one(
    worker: Worker, place: StoreLocation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        slot, recorder = slot_of(THEIRS[0], 0), one.cloud.recorder
        one.cloud.lead(1)
        await recorder.catch_up()
        commit_records = recorder.commit_records

        async def fail_once(*_: object, **__: object) -> set[int]:
            monkeypatch.setattr(recorder, "commit_records", commit_records)
            return {slot}

        monkeypatch.setattr(recorder, "commit_records", fail_once)
        builds = {str(last) * 32: dict(slot_records([(slot, 0, 0, last)], [])) for last in (1, 2)}
        await recorder.commit_builds(builds, 1)
        assert other.cloud.catalogue.watermark(slot) == -1
        await recorder.finish_builds(1)
        assert other.cloud.catalogue.watermark(slot) == 2
