"""Recovery rebuilds a corrupt index from the log, and fails startup if it cannot."""

import shutil
from collections.abc import Iterator, Sequence
from dataclasses import astuple
from pathlib import Path

import pytest

from sprawl._native import topic_id_parse
from sprawl.errors import LogDamaged
from sprawl.limits import JOURNAL_RECORD_BYTES_MAX
from sprawl.log.index import builder as block_module
from tests.support.storage.corruption import (
    LOST_OFFSETS,
    Corruptor,
    corrupt_running,
    each_corruption,
    first_value,
    in_section,
    overwrite_index,
)
from tests.support.storage.local import Storage, open_store
from tests.support.storage.payloads import corrupt_framing, flip_byte, lose_bytes

TOPICS = ("all", "new-0", "new-1", "new-2")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


async def populated(directory: Path) -> Storage:
    """Create three windows, each with a new topic that has a TTL."""
    storage = Storage(directory, 1)
    storage.open()
    for number in range(3):
        storage.engine.topics.put(f"new-{number}", {"ttl_s": 86_400})
        await storage.publish(f"new-{number}", 5)
        await storage.publish("all", 20)
        await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) == 3
    return storage


async def started(storage: Storage) -> Storage:
    """Restart a stopped tier on the same directory."""
    after = Storage(storage.directory, storage.number + 1, now_ns=storage.now_ns)
    after.open()
    return after


def rebuilt(caplog: pytest.LogCaptureFixture) -> Iterator[str]:
    return (line for line in caplog.messages if "is being rebuilt from the log" in line)


@pytest.mark.medium
@each_corruption
@in_section
async def test_recovery_rebuilds_a_corrupt_index(
    directory: Path, section: int, corrupt: Corruptor, caplog: pytest.LogCaptureFixture
) -> None:
    storage = await populated(directory)
    windows = list(map(astuple, storage.tier.windows.all))
    index = dict(storage.tier.store.index.items())
    before = await storage.messages(*TOPICS)
    key, value = first_value(storage, section)
    assert await storage.tier.stop()
    overwrite_index(directory, [(key, corrupt(value))])
    for lines in (1, 0):
        caplog.clear()
        storage = await started(storage)
        assert len(list(rebuilt(caplog))) == lines
        assert list(map(astuple, storage.tier.windows.all)) == windows
        assert dict(storage.tier.store.index.items()) == index
        assert await storage.messages(*TOPICS) == before
        await storage.assert_intact()
        assert await storage.tier.stop()


@pytest.mark.parametrize(
    ("lost", "left"), [((0,), 3), ((1,), 3), ((2,), 3), ((0, 1), 2), ((1, 2), 2), ((0, 1, 2), 1)]
)
@pytest.mark.parametrize("is_whole_block", [False, True])
async def test_adjacent_windows_without_headers_are_merged(
    directory: Path, lost: Sequence[int], left: int, *, is_whole_block: bool
) -> None:
    storage = await populated(directory)
    before = await storage.messages(*TOPICS)
    begins = [storage.tier.windows.all[number].first_lsn.to_bytes(8, "big") for number in lost]
    gone = [
        (key, None)
        for key, _ in storage.tier.store.index.items()
        if key[:8] in begins and (is_whole_block or key[8] == 0)
    ]
    end_lsn = storage.tier.windows.all[-1].end_lsn
    assert await storage.tier.stop()
    overwrite_index(directory, gone)
    storage = await started(storage)
    assert len(storage.tier.windows.all) == left
    assert storage.tier.windows.all[-1].end_lsn == end_lsn
    assert await storage.messages(*TOPICS) == before
    await storage.assert_intact()
    await storage.publish("all", 1)
    assert storage.held("all")["high_offset"] == before["all"][-1][0] + 2
    assert await storage.tier.stop()


async def corrupt_newest(storage: Storage, topic: str) -> Storage:
    """Stop a tier, flip a bit in the fifth message of a topic, and restart."""
    topic_id = topic_id_parse(storage.held(topic)["id"])
    assert topic_id is not None
    (newest,) = storage.tier.windows.batches(topic_id, 0, 4)
    assert await storage.tier.stop()
    with open_store(storage.directory) as store:
        flip_byte(store, newest.lsn + newest.length - 1)
    return await started(storage)


@pytest.mark.parametrize("is_running", [False, True])
async def test_offsets_of_unindexed_corrupt_batches_are_not_reused(
    directory: Path, *, is_running: bool
) -> None:
    storage = await corrupt_newest(await populated(directory), "new-0")
    # While the batch is indexed, the end offset of its partition is known.
    assert storage.held("new-0")["high_offset"] == 5
    key, _ = first_value(storage, 1)
    if is_running:
        await corrupt_running(storage, 1, lambda _: None)
        await storage.tier.scrubber.round(1e12)
        assert storage.tier.scrubber.rebuilt_count == 1
    assert await storage.tier.stop()
    if not is_running:
        overwrite_index(directory, [(key, None)])
    for _ in range(2):
        storage = await started(storage)
        assert storage.held("new-0")["high_offset"] == 4 + LOST_OFFSETS
        assert storage.held("all")["high_offset"] == 60
        assert await storage.tier.stop()


@pytest.mark.parametrize("is_clean", [True, False], ids=["clean", "killed"])
async def test_corrupt_end_of_the_store_is_isolated_and_the_rest_is_served(
    directory: Path, *, is_clean: bool, caplog: pytest.LogCaptureFixture
) -> None:
    storage = await populated(directory)
    before = await storage.messages(*TOPICS)
    await storage.tier.committer.flush_journal()
    # The first message is too large for the journal and gets an extent. The second is journaled.
    await storage.publish("new-0", 1, JOURNAL_RECORD_BYTES_MAX)
    await storage.tier.committer.flush_journal()
    if not is_clean:
        await storage.publish("new-1", 1)
    last_lsn = storage.tier.store.payloads.bounds()[1] - 1
    left = directory
    if is_clean:
        assert await storage.tier.stop()
    else:
        left = directory.with_name("killed")
        shutil.copytree(directory, left)
        assert await storage.tier.stop()
    with open_store(left) as store:
        lose_bytes(store, last_lsn)
    after = Storage(left, 2, now_ns=storage.now_ns)
    after.open()
    assert "corrupt log: positions" in caplog.text
    assert await after.messages("all", "new-2") == {name: before[name] for name in ("all", "new-2")}
    assert after.held("new-0")["high_offset"] == 5 + LOST_OFFSETS
    # The log continues after the corruption and recovers normally next time.
    await after.publish("new-0", 1)
    assert await after.tier.stop()
    again = await started(after)
    assert again.held("new-0")["high_offset"] == 6 + LOST_OFFSETS
    assert await again.tier.stop()


@pytest.mark.parametrize("is_running", [False, True], ids=["startup", "scrubber"])
async def test_corrupt_extent_record_is_rebuilt_from_its_file(
    directory: Path, *, is_running: bool
) -> None:
    storage = await populated(directory)
    before = await storage.messages(*TOPICS)
    await storage.tier.committer.execute(lambda: corrupt_framing(storage.tier.store, 0))
    if is_running:
        await storage.tier.scrubber.round(1e12)
    else:
        assert await storage.tier.stop()
        storage = await started(storage)
    assert await storage.messages(*TOPICS) == before
    assert storage.tier.corruption.count == 0
    assert await storage.tier.stop()


async def test_unrepairable_index_fails_startup_without_changes(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = await populated(directory)
    before = await storage.messages(*TOPICS)
    header = first_value(storage, 0)[0]
    assert await storage.tier.stop()
    overwrite_index(directory, [(header, None)])
    content = (directory / "log" / "data.mdb").read_bytes()
    with monkeypatch.context() as patched:
        patched.setattr(block_module, "WINDOW_BYTES_MAX", 1_000)
        with pytest.raises(LogDamaged, match=r"no index from 0 to .* more than a window"):
            await started(storage)
    assert (directory / "log" / "data.mdb").read_bytes() == content
    storage = await started(storage)
    assert await storage.messages(*TOPICS) == before
    assert await storage.tier.stop()
