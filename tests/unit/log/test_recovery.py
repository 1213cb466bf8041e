"""Recovery rebuilds a corrupt index from the log, and fails startup if it cannot."""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import astuple
from pathlib import Path

import lmdb
import pytest

from sprawl._native import topic_id_parse
from sprawl.errors import LogDamaged
from sprawl.limits import JOURNAL_RECORD_BYTES_MAX
from sprawl.log.index import verification as block_module
from sprawl.log.store.log_store import FRAGMENT_HEADER_BYTES
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_index_repair import (
    Corruptor,
    corrupt_running,
    each_corruption,
    first_value,
    in_section,
)

TOPICS = ("all", "new-0", "new-1", "new-2")
LOST_OFFSETS = 1 << 24
"""The offset jump of a partition that may have lost its newest messages."""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


def overwrite(
    directory: Path, database: bytes, items: Sequence[tuple[bytes, bytes | None]]
) -> None:
    """Change or delete raw values in a closed log."""
    with lmdb.open(str(directory / "log"), max_dbs=3, map_size=1 << 30) as environment:
        opened = environment.open_db(database)
        with environment.begin(write=True) as txn:
            for key, value in items:
                if value is None:
                    assert txn.delete(key, db=opened)
                else:
                    txn.put(key, value, db=opened)


async def populated(directory: Path) -> House:
    """Create three windows, each with a new topic that has a TTL."""
    house = House(directory, 1)
    house.open()
    for number in range(3):
        house.engine.topic_put(f"new-{number}", {"ttl_s": 86_400})
        await house.publish(f"new-{number}", 5)
        await house.publish("all", 20)
        await house.tier.evict_memory()
    assert len(house.tier.windows.all) == 3
    return house


async def started(house: House) -> House:
    """Restart a stopped tier on the same directory."""
    after = House(house.directory, house.number + 1, now_ns=house.now_ns)
    after.open()
    return after


def rebuilt(caplog: pytest.LogCaptureFixture) -> Iterator[str]:
    return (line for line in caplog.messages if "is being rebuilt from the log" in line)


@each_corruption
@in_section
async def test_recovery_rebuilds_a_corrupt_index(
    directory: Path, section: int, corrupt: Corruptor, caplog: pytest.LogCaptureFixture
) -> None:
    house = await populated(directory)
    windows = list(map(astuple, house.tier.windows.all))
    index = dict(house.tier.store.index_iter())
    before = await house.messages(*TOPICS)
    key, value = first_value(house, section)
    assert await house.tier.stop()
    overwrite(directory, b"index", [(key, corrupt(value))])
    for lines in (1, 0):
        caplog.clear()
        house = await started(house)
        assert len(list(rebuilt(caplog))) == lines
        assert list(map(astuple, house.tier.windows.all)) == windows
        assert dict(house.tier.store.index_iter()) == index
        assert await house.messages(*TOPICS) == before
        await house.assert_intact()
        assert await house.tier.stop()


@pytest.mark.parametrize(
    ("lost", "left"), [((0,), 3), ((1,), 3), ((2,), 3), ((0, 1), 2), ((1, 2), 2), ((0, 1, 2), 1)]
)
@pytest.mark.parametrize("is_whole_block", [False, True])
async def test_adjacent_windows_without_headers_are_merged(
    directory: Path, lost: Sequence[int], left: int, *, is_whole_block: bool
) -> None:
    house = await populated(directory)
    before = await house.messages(*TOPICS)
    begins = [house.tier.windows.all[number].first_lsn.to_bytes(8, "big") for number in lost]
    gone = [
        (key, None)
        for key, _ in house.tier.store.index_iter()
        if key[:8] in begins and (is_whole_block or key[8] == 0)
    ]
    end_lsn = house.tier.windows.all[-1].end_lsn
    assert await house.tier.stop()
    overwrite(directory, b"index", gone)
    house = await started(house)
    assert len(house.tier.windows.all) == left
    assert house.tier.windows.all[-1].end_lsn == end_lsn
    assert await house.messages(*TOPICS) == before
    await house.assert_intact()
    await house.publish("all", 1)
    assert house.held("all")["high_offset"] == before["all"][-1][0] + 2
    assert await house.tier.stop()


async def damage_newest(house: House, topic: str) -> House:
    """Stop a tier, flip a bit in the fifth message of a topic, and restart."""
    topic_id = topic_id_parse(house.held(topic)["id"])
    assert topic_id is not None
    (newest,) = house.tier.windows.batches(topic_id, 0, 4)
    key, value = next(house.tier.store.iter_fragments(newest.lsn))
    assert await house.tier.stop()
    last = FRAGMENT_HEADER_BYTES + newest.lsn + newest.length - 1 - int.from_bytes(key, "big")
    flipped = value[:last] + bytes([value[last] ^ 1]) + value[last + 1 :]
    overwrite(house.directory, b"log", [(key, flipped)])
    return await started(house)


@pytest.mark.parametrize("is_running", [False, True])
async def test_offsets_of_unindexed_corrupt_batches_are_not_reused(
    directory: Path, *, is_running: bool
) -> None:
    house = await damage_newest(await populated(directory), "new-0")
    # While the batch is indexed, the end offset of its partition is known.
    assert house.held("new-0")["high_offset"] == 5
    key, _ = first_value(house, 1)
    if is_running:
        await corrupt_running(house, 1, lambda _: None)
        await house.tier.scrubber.round(1e12)
        assert house.tier.scrubber.rebuilt_count == 1
    assert await house.tier.stop()
    if not is_running:
        overwrite(directory, b"index", [(key, None)])
    for _ in range(2):
        house = await started(house)
        assert house.held("new-0")["high_offset"] == 4 + LOST_OFFSETS
        assert house.held("all")["high_offset"] == 60
        assert await house.tier.stop()


def flip_length(value: bytes) -> bytes:
    """Flip one bit of the length in a fragment header."""
    return value[:5] + bytes([value[5] ^ 2]) + value[6:]


@pytest.mark.parametrize("corrupt", [flip_length, lambda _: None], ids=["length", "gone"])
@pytest.mark.parametrize("is_clean", [True, False], ids=["clean", "killed"])
async def test_corrupt_last_fragment_is_isolated_and_the_rest_is_served(
    directory: Path, corrupt: Corruptor, *, is_clean: bool, caplog: pytest.LogCaptureFixture
) -> None:
    house = await populated(directory)
    before = await house.messages(*TOPICS)
    # The first message is too large for the journal and goes to the store. The second is journaled.
    await house.publish("new-0", 1, JOURNAL_RECORD_BYTES_MAX)
    if not is_clean:
        await house.publish("new-1", 1)
    key, value = [*house.tier.store.iter_fragments(house.tier.windows.all[-1].end_lsn)][-1]
    left = directory
    if is_clean:
        assert await house.tier.stop()
    else:
        left = directory.with_name("killed")
        shutil.copytree(directory, left)
        assert await house.tier.stop()
    overwrite(left, b"log", [(key, corrupt(value))])
    after = House(left, 2, now_ns=house.now_ns)
    after.open()
    assert "damaged log: positions" in caplog.text
    assert await after.messages("all", "new-2") == {name: before[name] for name in ("all", "new-2")}
    assert after.held("new-0")["high_offset"] == 5 + LOST_OFFSETS
    # The log continues after the corruption and recovers normally next time.
    await after.publish("new-0", 1)
    assert await after.tier.stop()
    again = await started(after)
    assert again.held("new-0")["high_offset"] == 6 + LOST_OFFSETS
    assert await again.tier.stop()


async def test_unrepairable_index_fails_startup_without_changes(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    house = await populated(directory)
    before = await house.messages(*TOPICS)
    header = first_value(house, 0)[0]
    assert await house.tier.stop()
    overwrite(directory, b"index", [(header, None)])
    content = (directory / "log" / "data.mdb").read_bytes()
    with monkeypatch.context() as patched:
        patched.setattr(block_module, "WINDOW_BYTES_MAX", 1_000)
        with pytest.raises(LogDamaged, match=r"no index from 0 to .* more than a window"):
            await started(house)
    assert (directory / "log" / "data.mdb").read_bytes() == content
    house = await started(house)
    assert await house.messages(*TOPICS) == before
    assert await house.tier.stop()
