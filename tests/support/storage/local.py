"""A real engine and disk tier in the test process, without a node."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from sprawl._native import Engine, Page, decode_batches, topic_id_parse
from sprawl.common.native_types import ReadRequest
from sprawl.errors import SprawlError
from sprawl.log.read.pages import CloudReadRequest, read_parts
from sprawl.log.recovery.restore import RecoveryHooks
from sprawl.log.startup import open_tier
from sprawl.log.store.boot_records import BootHistory, LogLocation
from sprawl.log.store.log_store import LogStore
from sprawl.log.tier import DiskTier, TierLimits
from sprawl.log.tiering_source import TieringSource
from sprawl.node.wiring.replica_storage import replay
from sprawl.system.clock import SystemClock
from sprawl.upgrade.pruning.pruned_log import PrunedLog
from tests.models import envelope
from tests.support.storage.payloads import corrupt_ranges

NOW = 1_700_000_000 * 1_000_000_000
SECOND = 1_000_000_000
Messages = dict[str, list[tuple[int, str]]]


def new_engine(end_lsn: int, node_id: str = "n") -> Engine:
    return Engine(
        memory_bytes_max=1 << 22,
        chunk_bytes=1 << 14,
        dedup_keys_max=100,
        topics_max=200,
        seed=1,
        node_id=node_id,
        disk_lsn=end_lsn,
    )


def fail_on_disk_error(error: SprawlError) -> None:
    raise AssertionError(f"the disk failed: {error}")


def open_store(directory: Path, **options: Any) -> LogStore:
    """Open the log in ``directory`` without recovering it, creating it if there is none."""
    defaults = {"disk_bytes_max": 0, "is_new": not (directory / "log").exists()}
    return LogStore(directory, **(defaults | {"clock": SystemClock()} | options))


def copy_after_each_transaction(store: LogStore, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Return a list that gains a copy of the data directory after each write, as after a crash."""
    copies: list[Path] = []
    directory, writing = store.path.parent, store.environment.writing

    @contextmanager
    def copying(*arguments: Any) -> Iterator[Any]:
        with writing(*arguments) as txn:
            yield txn
        target = directory.with_name(f"crash-{len(copies)}")
        copies.append(shutil.copytree(directory, target, ignore=shutil.ignore_patterns("lock.mdb")))

    monkeypatch.setattr(store.environment, "writing", copying)
    return copies


@dataclass
class Storage:
    """A real engine and disk tier without a node. ``number`` is the boot number."""

    directory: Path
    number: int
    now_ns: int = NOW
    disk_bytes_max: int = 0
    cloud_age_s: float | None = None
    node_id: str = "n"
    window_bytes: int = 1 << 20
    engine: Engine = field(init=False)
    tier: DiskTier = field(init=False)
    marks: asyncio.Queue[int] = field(default_factory=asyncio.Queue)
    keys_looked_up: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def tiering(self) -> TieringSource:
        return TieringSource(self.tier, self.engine.retention.last_expiry)

    def open(self) -> None:
        starts = BootHistory(self.number, self.number - 1, was_clean=False)
        self.tier = open_tier(
            LogLocation(self.directory, starts),
            TierLimits(
                # The tier derives the window size from this limit.
                memory_bytes_max=4 * self.window_bytes,
                memory_age_s=3_600,
                disk_bytes_max=self.disk_bytes_max,
                cloud_age_s=self.cloud_age_s,
            ),
            RecoveryHooks(
                new_engine=partial(new_engine, node_id=self.node_id),
                begin_time=lambda known_ns: max(known_ns, self.now_ns),
                replay=replay,
            ),
            clock=SystemClock(),
            now_ns=lambda: self.now_ns,
            on_failed=fail_on_disk_error,
            new_pruning=PrunedLog,
        )
        self.engine = self.tier.engine
        # No subscription holds back retention.
        self.engine.replicas.mark_holds_loaded()
        self.tier.start(self)

    def synced(self, end_lsn: int, mark: int) -> None:
        self.engine.synced(end_lsn, mark)
        self.marks.put_nowait(mark)

    def on_replicated(self, woken: list[int]) -> None:
        """Ignore replication progress, because no response is held."""

    def schedule_tick(self) -> None:
        self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[[ReadRequest, Callable[[Page | None], None]], None],
    ) -> None:
        """Ignore the callbacks, because tests call the tier directly."""

    def use_key_lookups(self, start: Callable[[], None]) -> None:
        """Ignore the callback, because ``look_up_keys`` calls the tier directly."""

    def key_lookup_finished(self) -> None:
        self.keys_looked_up.set()

    async def look_up_keys(self) -> None:
        """Run the disk lookups of idempotency keys that publishes have requested."""
        while self.engine.has_key_lookups():
            self.keys_looked_up.clear()
            self.tier.key_lookups.start()
            await self.keys_looked_up.wait()

    async def publish(self, topic: str, count: int, size: int = 2_000) -> None:
        """Publish ``count`` single-message batches and wait until they are synced."""
        mark = self.append(topic, count, size)
        while await self.marks.get() < mark:
            pass

    def append(self, topic: str, count: int, size: int = 2_000) -> int:
        """Publish without waiting for the sync, and return the commit mark."""
        for _ in range(count):
            self.now_ns += SECOND
            payload = f"{(self.now_ns - NOW) // SECOND}".ljust(size, ".")
            answer, _ = self.engine.publish_json(
                topic, b'{"payload":"%s"}' % payload.encode(), self.now_ns
            )
            assert b'"offset"' in answer, answer
            mark = self.engine.mark()
            self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()
        return mark

    def held(self, topic: str) -> dict[str, Any]:
        info: Any = self.engine.topics.get(topic)
        (part,) = info["partitions"]
        return {"id": info["topic_id"], **part}

    async def messages(self, *topics: str) -> Messages:
        """Read all messages of ``topics`` from disk, asserting that none is corrupt."""
        return {topic: await self.tier.pool.run(lambda: self._read(topic)) for topic in topics}  # noqa: B023

    def _read(self, topic: str) -> list[tuple[int, str]]:
        held, found = self.held(topic), []
        topic_id = topic_id_parse(held["id"])
        assert topic_id is not None
        at, end = held["low_offset"], held["high_offset"]
        while at < end:
            want = ReadRequest(topic_id, 0, at, 0, end, 0)
            page = read_parts(
                self.tier.store.payloads,
                self.tier.windows,
                want,
                None,
                1 << 20,
                report=self.tier.corruption.record,
            )
            assert not isinstance(page, CloudReadRequest)
            assert page.gaps == [] and page.present == page.data
            for data in page.present:
                _, batch = envelope.check(data)
                found += [(r[0], (r[3] or b"").decode().rstrip(".")) for r in decode_batches(batch)]
            at = page.end
        return [message for message in found if message[0] >= held["low_offset"]]

    async def assert_intact(self) -> None:
        """Assert that neither the recovery scan nor the scrubber finds corruption."""
        for window in self.tier.windows.all:
            found = await self.tier.pool.run(
                lambda: corrupt_ranges(self.tier.store.payloads, window.first_lsn, window.end_lsn)  # noqa: B023
            )
            assert found == []
        await self.tier.scrubber.round(1e12)
        assert (self.tier.corruption.count, self.tier.scrubber.rebuilt_count) == (0, 0)


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Path]:
    """Collect a copy of the directory after each cleaning transaction, to simulate crashes."""
    made: list[Path] = []
    clean = LogStore.clean_window

    def watched(store: LogStore, *arguments: Any) -> Iterator[None]:
        for _ in clean(store, *arguments):
            made.append(tmp_path / f"crash-{len(made)}")
            shutil.copytree(store.path.parent, made[-1])
            yield

    monkeypatch.setattr(LogStore, "clean_window", watched)
    return made


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory
