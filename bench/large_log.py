"""Measure the CPU time of the disk tier's operations on the metadata of a large log.

    python -m bench.large_log DIRECTORY generate measure summarize measure --gb 1000

The engine seals windows of 25 MiB, with 16 KiB batches of 200 partitions. Their indexes are stored
repeatedly with advancing offsets. Every 256 KiB has an extent without data, so a terabyte takes
about 5 GB. One window in 4,000 also has a message of a quiet topic.
"""

import argparse
import asyncio
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import xxhash
from numpy.typing import NDArray

from sprawl._native import Engine, seal_window, slot_of, topic_id_parse
from sprawl.limits import KIB, SLOTS_COUNT
from sprawl.log.checkpoint.records import subscriptions_state
from sprawl.log.index.slot_entries import read_stream
from sprawl.log.recovery.restore import RecoveryHooks
from sprawl.log.startup import open_tier
from sprawl.log.store.boot_records import BootHistory, LogLocation, last_boot_number
from sprawl.log.store.files.layout import SpanKind, marker_extents
from sprawl.log.store.index_store import Section, window_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.tier import DiskTier, TierLimits
from sprawl.node.wiring.replica_storage import replay
from sprawl.system.clock import SystemClock
from sprawl.upgrade.pruning.pruned_log import PrunedLog

NAMES = {slot_of(f"topic-{number}", 0): f"topic-{number}" for number in range(300)}
UNUSED, QUIET, *BUSY = islice(NAMES.values(), 202)
START_NS, WINDOW_NS = 1_700_000_000 * 10**9, 15 * 10**9
MEMORY_BYTES, EXTENT_BYTES, QUIET_INTERVAL, WINDOWS_PER_COMMIT = 200 << 20, 256 * KIB, 4_000, 100
HEAD_BYTES = 16
# The words of an entry, the word with its offset or sequence, and the half-word with its slot.
LAYOUTS = {Section.PARTITIONS: (5, 1, 19), Section.SLOTS: (3, 0, 8)}
Counts = NDArray[np.int64]


def new_engine(end_lsn: int) -> Engine:
    sizes = {"memory_bytes_max": MEMORY_BYTES, "chunk_bytes": 1 << 20}
    return Engine(
        **sizes, dedup_keys_max=100, topics_max=1_000, seed=1, node_id="n", disk_lsn=end_lsn
    )


class Template:
    """The index of a real window with one batch for each of ``topics``."""

    def __init__(self, engine: Engine, topics: Sequence[str], counts_before: Counts) -> None:
        for topic in topics:
            engine.publish_json(topic, b'{"payload":"%s"}' % (b"x" * 16_200), START_NS)
            mark = engine.mark()
            engine.end_tick(START_NS)
        engine.synced(engine.head_lsn(), mark)
        first_lsn, parts, _, keyed = engine.storage.window(1)
        header, self._index = seal_window(first_lsn, parts, keyed)
        engine.storage.window_sealed(header["end_lsn"])
        self.size_bytes = header["end_lsn"] - first_lsn
        self.counts = np.bincount([slot_of(topic, 0) for topic in topics], minlength=SLOTS_COUNT)
        self._counts_before = counts_before

    def moved(self, lsn: int, now_ns: int, counts: Counts) -> Iterator[tuple[bytes, bytes]]:
        """Yield the index at another position and time, after ``counts`` batches of each slot."""
        for key, original in self._index:
            value, suffix = bytearray(original), key[8:]
            words = np.frombuffer(value, "<i8", (len(value) - HEAD_BYTES) // 8, HEAD_BYTES)
            if key[8] == Section.HEADER:
                words[[0, 1, 4, 5]] = lsn, lsn + self.size_bytes, now_ns, now_ns
            elif key[8] in LAYOUTS:
                width, position, slot = LAYOUTS[key[8]]
                rows = words.reshape(-1, width)
                rows[:, position] += (counts - self._counts_before)[rows.view("<u2")[:, slot]]
                suffix = suffix[:-8] + struct.pack(">Q", rows[0, position])
                if key[8] == Section.PARTITIONS:
                    rows[:, 2] = now_ns
            struct.pack_into("<Q", value, 8, xxhash.xxh3_64_intdigest(value[HEAD_BYTES:]))
            yield window_key(lsn) + suffix, bytes(value)


def generate(directory: Path, size_bytes: int) -> None:
    engine, counts, lsn = new_engine(0), np.zeros(SLOTS_COUNT, np.int64), 0
    first = Template(engine, [QUIET, *BUSY], counts)
    usual = Template(engine, BUSY * 8, first.counts)
    rare = Template(engine, [QUIET, *BUSY * 8], first.counts + usual.counts)
    numbers = count()
    directory.mkdir()
    with LogStore(directory, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        while lsn < size_bytes:
            store.environment.grow_map_if_needed()
            with store.files.writing("generating the log") as txn:
                for number in islice(numbers, WINDOWS_PER_COMMIT):
                    one = usual if number % QUIET_INTERVAL else rare if number else first
                    store.index.write(
                        txn, one.moved(lsn, START_NS + number * WINDOW_NS, counts), ()
                    )
                    starts = range(lsn, lsn + one.size_bytes, EXTENT_BYTES)
                    counts, lsn = counts + one.counts, starts.stop
                    extents = [
                        extent
                        for at in starts
                        for extent in marker_extents(
                            SpanKind.CLEANED, at, min(at + EXTENT_BYTES, lsn)
                        )
                    ]
                    store.files.add_extents(txn, extents)
                store.state.write(txn, subscriptions_state(lsn))
        print(f"{next(numbers)} windows, {store.used_bytes() / 1e6:.0f} MB of metadata")


@contextmanager
def timed(label: str) -> Iterator[None]:
    started_s = time.process_time()
    yield
    print(f"{label:40}{1_000 * (time.process_time() - started_s):10.1f} ms", flush=True)


def start(directory: Path) -> DiskTier:
    with LogStore(directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        boot = last_boot_number(store.state)
    with timed("recover"):
        tier = open_tier(
            LogLocation(directory, BootHistory(boot + 1, boot, was_clean=False)),
            TierLimits(
                memory_bytes_max=MEMORY_BYTES,
                memory_age_s=3_600,
                disk_bytes_max=0,
                cloud_age_s=None,
            ),
            RecoveryHooks(new_engine=new_engine, begin_time=lambda at_ns: at_ns, replay=replay),
            clock=SystemClock(),
            now_ns=lambda: tier.windows.all[-1].newest_ns,
            on_failed=print,
            new_pruning=PrunedLog,
        )
    tier.start(Mock(synced=tier.engine.synced))
    return tier


async def summarize(tier: DiskTier) -> None:
    before_bytes = tier.store.used_bytes()
    with timed("summarize all windows"):
        await tier.summarizer.summarize_all()
    print(f"{(tier.store.used_bytes() - before_bytes) / 1e6:.1f} MB of summaries")


async def measure(tier: DiskTier) -> None:
    windows, engine = tier.windows, tier.engine
    quiet, busy = (topic_id_parse(engine.topics.get(name)["topic_id"]) for name in (QUIET, BUSY[0]))
    end, slot = engine.topics.get(BUSY[0])["partitions"][0]["high_offset"], slot_of(BUSY[0], 0)
    operations: dict[str, Callable[[], object]] = {
        "locate all of the quiet topic": lambda: list(windows.batches(quiet, 0, 0)),
        "locate an offset of a busy topic": lambda: next(windows.batches(busy, 0, end // 3)),
        "locate a follower's next entry": lambda: read_stream(
            tier.store, windows, slot, end - 9, end, 1
        ),
        "collect statistics": tier.stats,
        "collect statistics again": tier.stats,
    }
    for label, operation in operations.items():
        with timed(label):
            operation()
    replicas, unused = engine.replicas, slot_of(UNUSED, 0)
    tier.slot_dropper.use(replicas, lambda: (engine.end_tick(tier.now_ns()), tier.committer.wake()))
    replicas.rest([(unused, 1)], tier.now_ns())
    with timed("drop an empty slot"):
        await tier.slot_dropper.drop([unused])


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("steps", nargs="+", choices=["generate", "summarize", "measure"])
    parser.add_argument("--gb", type=int, default=1_000)
    options = parser.parse_args()
    for step in options.steps:
        if step == "generate":
            generate(options.directory, options.gb * 10**9)
        else:
            tier = start(options.directory)
            try:
                await (summarize if step == "summarize" else measure)(tier)
            finally:
                await tier.stop()


if __name__ == "__main__":
    asyncio.run(main())
