"""An index that becomes corrupt at run time is rebuilt without data loss."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from sprawl._native import slot_of
from sprawl.log.recovery import index_repair
from sprawl.log.store.log_store import counter
from tests.unit.log.test_cleaning import SECOND, House

Corruptor = Callable[[bytes], bytes | None]
"""Corrupts an index value, or returns None to delete it."""

CORRUPTORS: dict[str, Corruptor] = {
    "flipped": lambda value: value[:-1] + bytes([value[-1] ^ 1]),
    "cut": lambda value: value[:-1],
    "missing": lambda _: None,
}
SECTIONS = range(6)
HOUR = 3_600 * SECOND

each_corruption = pytest.mark.parametrize("corrupt", CORRUPTORS.values(), ids=CORRUPTORS)
in_section = pytest.mark.parametrize("section", SECTIONS)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep index rebuilds from timing out on a busy machine."""
    monkeypatch.setattr(index_repair, "REPAIR_TIMEOUT_S", 3_600)


def first_value(house: House, section: int) -> tuple[bytes, bytes]:
    """Return the first value of an index section in the oldest window."""
    window = house.tier.windows.all[0]
    return next(house.tier.store.index_iter(window.first_lsn.to_bytes(8, "big") + bytes([section])))


async def corrupt_running(house: House, section: int, corrupt: Corruptor) -> None:
    """Corrupt the oldest window's index while the tier is running."""
    key, value = first_value(house, section)
    left = corrupt(value)
    done = asyncio.Event()
    house.tier.committer.submit(
        [] if left is None else [(key, left)], done.set, deletes=[key] if left is None else ()
    )
    await done.wait()


@each_corruption
@in_section
async def test_obsolete_window_is_deleted_after_its_index_is_rebuilt(
    directory: Path, section: int, corrupt: Corruptor
) -> None:
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("short", {"ttl_s": 86_400, "retention": {"age_s": 60}})
    for _ in range(2):
        await house.publish("short", 20)
        await house.tier.evict_memory()
    oldest = house.tier.windows.all[0]
    await corrupt_running(house, section, corrupt)
    house.now_ns += HOUR
    house.engine.sweep(house.now_ns)
    await house.tier.maintain()
    assert house.tier.scrubber.rebuilt_count == 1
    await house.tier.maintain()
    assert oldest.first_lsn not in {window.first_lsn for window in house.tier.windows.all}
    assert house.tier.scrubber.rebuilt_count == 1
    assert await house.tier.stop()


@each_corruption
@in_section
async def test_batches_hidden_by_a_corrupt_index_are_not_removed(
    directory: Path, section: int, corrupt: Corruptor
) -> None:
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("short", {"ttl_s": 86_400, "retention": {"age_s": 60}})
    await house.publish("kept", 2)
    await house.publish("short", 200)
    await house.tier.evict_memory()
    before = await house.messages("kept")
    await corrupt_running(house, section, corrupt)
    house.now_ns += HOUR
    house.engine.sweep(house.now_ns)
    for _ in range(3):
        await house.tier.maintain()
    assert house.tier.maintenance.cleaned_windows == 1
    assert await house.messages("kept") == before
    assert await house.tier.stop()


@pytest.mark.parametrize("corrupt", ["flipped", "cut"])
async def test_replication_read_rebuilds_a_corrupt_index(directory: Path, corrupt: str) -> None:
    house = House(directory, 1)
    house.open()
    await house.publish("t", 5)
    await house.tier.evict_memory()
    # The topic's config record and five messages.
    want = (slot_of("t", 0), 0, 6, 1 << 20)
    before = await house.tier.lookups.read_stream(*want)
    assert before is not None
    await corrupt_running(house, 2, CORRUPTORS[corrupt])
    assert await house.tier.lookups.read_stream(*want) == before
    assert house.tier.scrubber.rebuilt_count == 1
    assert await house.tier.stop()


async def test_manifests_are_applied_after_an_older_index_is_rebuilt(
    directory: Path,
) -> None:
    house = House(directory, 1, cloud_age_s=3_600)
    house.open()
    await house.tier.replica.become_replica()
    await house.publish("t", 5)
    await house.tier.evict_memory()
    await corrupt_running(house, 2, CORRUPTORS["flipped"])
    slot = slot_of("t", 0)
    # The leader reports that the config record and four messages are uploaded.
    cover = [(slot.to_bytes(2, "big"), counter(4))]
    house.engine.record_manifests(slot, cover, house.now_ns)
    await house.publish("t", 1)
    async with asyncio.timeout(60):
        await house.tier.evict_memory()
    assert house.tier.scrubber.rebuilt_count == 1
    assert house.tier.catalogue is not None
    assert house.tier.catalogue.cover(slot) == 4
    assert await house.tier.stop()
