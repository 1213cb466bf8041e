"""Reading a slot's entries from disk for replication."""

import asyncio
from pathlib import Path

import pytest

from sprawl._native import Replicas, slot_of
from sprawl.log.startup import open_tier
from sprawl.log.store.boot_records import Starts
from sprawl.node.replica_storage import replay
from sprawl.upgrade.pruning.pruned_log import PrunedLog
from tests.unit.log import test_cleaning as cleaning


def _pieces(found: tuple[bytes, int] | None) -> tuple[bytes, int]:
    assert found is not None
    return found


@pytest.mark.parametrize("bytes_max", [1, 5_000, 1 << 20])
def test_entries_are_returned_in_sequence_order(tmp_path: Path, bytes_max: int) -> None:
    async def read() -> None:
        house = cleaning.House(tmp_path, 1)
        house.open()
        slot = slot_of("t", 0)
        try:
            await house.publish("t", 5)
            await house.tier.evict_memory()
            await house.publish("t", 5)
            await house.tier.evict_memory()
            # The topic's config record and ten messages.
            end, parts, sequence = 11, b"", 0
            whole, _ = _pieces(await house.tier.lookups.read_stream(slot, 0, end, 1 << 20))
            while sequence < end:
                part, after = _pieces(
                    await house.tier.lookups.read_stream(slot, sequence, end, bytes_max)
                )
                assert after > sequence
                parts, sequence = parts + part, after
            assert parts == whole
            assert await house.tier.lookups.read_stream(slot, end, end + 1, bytes_max) is None
        finally:
            await house.tier.stop()

    asyncio.run(read())


def test_unsealed_replica_tail_is_uncommitted_after_a_restart(tmp_path: Path) -> None:
    async def live() -> None:
        house = cleaning.House(tmp_path, 1)
        house.open()
        await house.tier.replica.become_replica()
        await house.publish("t", 3)
        await house.tier.stop()
        engine, tier = open_tier(
            tmp_path,
            cleaning._new_engine,
            Starts(2, 1, was_clean=False),
            disk_bytes_max=0,
            memory_bytes_max=1 << 22,
            memory_age_s=3_600,
            cloud_age_s=None,
            clock=cleaning.SystemClock(),
            now_ns=lambda: house.now_ns,
            begin_time=lambda known_ns: max(known_ns, house.now_ns),
            failed=cleaning._fail,
            new_pruning=PrunedLog,
            replay=replay,
        )
        assert tier.replica.is_replica
        assert tier.windows.all == ()
        # The config record and three messages are present, but invisible until a quorum confirms
        # them.
        assert max(end for _, _, _, end, _, _ in Replicas(engine).positions()) == 4
        info = engine.topic_get("t")
        assert info is not None
        assert [part["high_offset"] for part in info["partitions"]] == [0]
        assert engine.window(1) is None
        tier.start(house)
        await tier.stop()

    asyncio.run(live())
