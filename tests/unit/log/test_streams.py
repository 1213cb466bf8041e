"""Reading a slot's entries from disk for replication."""

import asyncio
from pathlib import Path

import pytest

from sprawl._native import Replicas, slot_of
from sprawl.clock import SystemClock
from sprawl.log.startup import open_tier
from sprawl.log.store.boot_records import Starts
from sprawl.node.replica_storage import replay
from sprawl.upgrade.pruning.pruned_log import PrunedLog
from tests.support.storage import local


def _pieces(found: tuple[bytes, int] | None) -> tuple[bytes, int]:
    assert found is not None
    return found


@pytest.mark.parametrize("bytes_max", [1, 5_000, 1 << 20])
def test_entries_are_returned_in_sequence_order(tmp_path: Path, bytes_max: int) -> None:
    async def read() -> None:
        storage = local.Storage(tmp_path, 1)
        storage.open()
        slot = slot_of("t", 0)
        try:
            await storage.publish("t", 5)
            await storage.tier.evict_memory()
            await storage.publish("t", 5)
            await storage.tier.evict_memory()
            # The topic's config record and ten messages.
            end, parts, sequence = 11, b"", 0
            whole, _ = _pieces(await storage.tier.lookups.read_stream(slot, 0, end, 1 << 20))
            while sequence < end:
                part, after = _pieces(
                    await storage.tier.lookups.read_stream(slot, sequence, end, bytes_max)
                )
                assert after > sequence
                parts, sequence = parts + part, after
            assert parts == whole
            assert await storage.tier.lookups.read_stream(slot, end, end + 1, bytes_max) is None
        finally:
            await storage.tier.stop()

    asyncio.run(read())


def test_unsealed_replica_tail_is_uncommitted_after_a_restart(tmp_path: Path) -> None:
    async def live() -> None:
        storage = local.Storage(tmp_path, 1)
        storage.open()
        await storage.tier.replica.become_replica()
        await storage.publish("t", 3)
        await storage.tier.stop()
        engine, tier = open_tier(
            tmp_path,
            local.new_engine,
            Starts(2, 1, was_clean=False),
            disk_bytes_max=0,
            memory_bytes_max=1 << 22,
            memory_age_s=3_600,
            cloud_age_s=None,
            clock=SystemClock(),
            now_ns=lambda: storage.now_ns,
            begin_time=lambda known_ns: max(known_ns, storage.now_ns),
            failed=local.fail_on_disk_error,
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
        tier.start(storage)
        await tier.stop()

    asyncio.run(live())
