"""The scrubber detects flipped bits in a real log and rebuilds corrupt indexes."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import pytest

from sprawl._native import CommitSignal, all_entries, build_window
from sprawl.errors import SprawlError
from sprawl.log.index.corruption import CorruptionRegistry
from sprawl.log.index.windows import Window, Windows, window_of
from sprawl.log.recovery.scrub import Scrubber
from sprawl.log.store.committer import Commit, Committer
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Buffer
from sprawl.system.clock import SystemClock
from tests.models.log import TOPIC, envelopes
from tests.support.storage.corruption import overwrite_index
from tests.support.storage.local import open_store
from tests.support.storage.payloads import flip_byte, lose_bytes

FAST = 1e12


class NoSource:
    """A commit source and log that never have data."""

    def put(self, first_lsn: int, parts: Sequence[Buffer]) -> None:
        raise AssertionError("nothing is committed")

    def flush_journal(self) -> None:
        pass

    def take_commit(self, bytes_max: int) -> Commit | None:
        return None

    def wait_for_commit(
        self, signal: CommitSignal, bytes_max: int, timeout_s: float
    ) -> Commit | None:
        signal.wait(timeout_s)
        return None


def _fail(error: SprawlError) -> None:
    raise AssertionError(f"the disk failed: {error}")


def _made(directory: Path, whole: list[bytes]) -> Window:
    """Create a log of one window, with one entry per append."""
    with LogStore(directory, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        lsn = 0
        for data in whole:
            store.payloads.append(lsn, [data])
            lsn += len(data)
        header, items = build_window(0, whole, True)
        store.put_index(items)
    return window_of(header)


async def _scrubbed(
    directory: Path,
    window: Window,
    look: Callable[[Scrubber, LogStore, CorruptionRegistry], Awaitable[None]],
) -> None:
    loop = asyncio.get_running_loop()

    def run[T](work: Callable[[], T]) -> asyncio.Future[T]:
        return loop.run_in_executor(None, work)

    with LogStore(directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        windows = Windows(store.index)
        windows.append(window)
        source = NoSource()
        committer = Committer(
            store,
            source,
            source,
            clock=SystemClock(),
            on_durable=lambda *_: None,
            on_full=lambda _: None,
            on_failed=_fail,
        )
        committer.start()
        corruption = CorruptionRegistry(windows, lambda _: True)
        scrubber = Scrubber(store, windows, committer, run=run, corruption=corruption)
        try:
            async with asyncio.timeout(60):
                await look(scrubber, store, corruption)
        finally:
            assert await committer.stop()


async def test_intact_log_is_fully_scanned_without_reports(tmp_path: Path) -> None:
    whole = envelopes(20)
    window = _made(tmp_path, whole)

    async def look(scrubber: Scrubber, _: LogStore, corruption: CorruptionRegistry) -> None:
        await scrubber.round(FAST)
        assert scrubber.scanned_bytes >= sum(map(len, whole))
        assert (corruption.listed, corruption.count, scrubber.rebuilt_count) == ((), 0, 0)

    await _scrubbed(tmp_path, window, look)


async def test_a_flipped_bit_is_reported_once_with_its_offsets(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    whole = envelopes(20)
    window = _made(tmp_path, whole)
    with open_store(tmp_path) as store:
        flip_byte(store, sum(map(len, whole[:8])) - 5)

    async def look(scrubber: Scrubber, _: LogStore, corruption: CorruptionRegistry) -> None:
        for _round in range(2):
            await scrubber.round(FAST)
            (found,) = corruption.listed
            assert (found.topic_id, found.partition) == (TOPIC, 0)
            assert (found.first, found.end) == (14, 16)
            assert (corruption.count, scrubber.rebuilt_count) == (1, 0)
        assert caplog.text.count("offsets 14 to 16 cannot be read") == 1

    await _scrubbed(tmp_path, window, look)


@pytest.mark.parametrize("section", [0, 1, 2, 3])
async def test_corrupt_index_is_rebuilt_from_the_log(tmp_path: Path, section: int) -> None:
    window = _made(tmp_path, envelopes(20))
    prefix = (0).to_bytes(8, "big") + bytes([section])
    with LogStore(tmp_path, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        before = dict(store.index.items())
        key, value = next(store.index.items(prefix))
    overwrite_index(tmp_path, [(key, value[:-1] + bytes([value[-1] ^ 1]))])

    async def look(scrubber: Scrubber, store: LogStore, corruption: CorruptionRegistry) -> None:
        await scrubber.round(FAST)
        assert (scrubber.rebuilt_count, corruption.count) == (1, 0)
        assert dict(store.index.items()) == before
        (entries,) = [all_entries(v) for k, v in before.items() if k[8] == 1]
        assert len(entries) == 20
        await scrubber.round(FAST)
        assert scrubber.rebuilt_count == 1

    await _scrubbed(tmp_path, window, look)


async def test_index_is_rebuilt_when_the_last_entry_is_missing(tmp_path: Path) -> None:
    whole = envelopes(20)
    window = _made(tmp_path, whole)
    with LogStore(tmp_path, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        key, value = next(store.index.items((0).to_bytes(8, "big") + b"\3"))
    overwrite_index(tmp_path, [(key, value[:-1] + bytes([value[-1] ^ 1]))])
    with open_store(tmp_path) as store:
        lose_bytes(store, sum(map(len, whole[:19])))

    async def look(scrubber: Scrubber, store: LogStore, corruption: CorruptionRegistry) -> None:
        for _round in range(2):
            await scrubber.round(FAST)
            (found,) = corruption.listed
            assert (found.first, found.end) == (38, 40)
            assert (corruption.count, scrubber.rebuilt_count) == (1, 1)
        (entries,) = [all_entries(v) for k, v in store.index.items() if k[8] == 1]
        assert len(entries) == 19

    await _scrubbed(tmp_path, window, look)
