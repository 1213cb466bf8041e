"""Reading a slot's entries from disk for replication."""

import asyncio
from pathlib import Path

import pytest

from sprawl._native import slot_of
from tests.support.storage import local
from tests.support.storage.local import Storage


def _present(found: tuple[bytes, int] | None) -> tuple[bytes, int]:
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
            whole, _ = _present(await storage.tier.lookups.read_stream(slot, 0, end, 1 << 20))
            while sequence < end:
                part, after = _present(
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
        storage = Storage(tmp_path, 2, now_ns=storage.now_ns)
        storage.open()
        engine, tier = storage.engine, storage.tier
        assert tier.replica.is_replica
        assert tier.windows.all == ()
        # The config record and three messages are present, but invisible until a quorum confirms
        # them.
        assert max(end for _, _, _, end, _, _ in engine.replicas.positions()) == 4
        info = engine.topics.get("t")
        assert info is not None
        assert [part["high_offset"] for part in info["partitions"]] == [0]
        assert engine.storage.window(1) is None
        await tier.stop()

    asyncio.run(live())
