"""Measure single-threaded commit throughput, the upper bound for single publishes to disk.

Four methods commit the same 128-byte messages: ``append`` (write and fdatasync a growing file, as
Redis does), ``written`` (overwrite allocated blocks), ``lmdb`` (one transaction, two flushes) and
``ahead`` (the node's write-ahead journal in front of LMDB). They alternate every 0.1 s so that disk
variance affects them equally. Each reports messages/s and commit latency in µs.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from sprawl._native import encode_batch, encode_envelope
from sprawl.clock import SystemClock
from sprawl.log.store.boot_records import Starts
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.write_ahead import WriteAhead, open_journal
from tests.models.disk import piece

SLICE_S = 0.1
ROUNDS = 20
WRITTEN_BYTES = 64 << 20
PAYLOAD = b"m" * 128

Commit = Callable[[], None]


def ceiling(folder: Path, messages: int) -> dict[str, float]:
    """Measure commits of ``messages`` messages; ``value`` is the rate ``ahead`` / ``append``."""
    envelope = encode_envelope(
        encode_batch([(None, PAYLOAD, None, 1_000)]),
        slot=3,
        epoch=1,
        partition=0,
        sequence=0,
        topic_id=77,
        append_ns=1_000,
        records_count=1,
    )
    ways = {"append": append, "written": written, "lmdb": lmdb_commits, "ahead": ahead}
    with ExitStack() as stack:
        commits = {}
        for name, way in ways.items():
            place = folder / name
            place.mkdir()
            commits[name] = stack.enter_context(way(place, [envelope] * messages))
        took_us: dict[str, list[float]] = {name: [] for name in ways}
        for _ in range(ROUNDS):
            for name, commit in commits.items():
                run(commit, took_us[name])
    figures: dict[str, float] = {"commit_bytes": len(envelope) * messages}
    for name, took in took_us.items():
        figures[f"{name}_rate"] = messages * len(took) / sum(took) * 1e6
        figures[f"{name}_p50_us"] = median(took)
        figures[f"{name}_p99_us"] = sorted(took)[int(len(took) * 0.99)]
    return {"value": figures["ahead_rate"] / figures["append_rate"], **figures}


def run(commit: Commit, took_us: list[float]) -> None:
    """Commit repeatedly for ``SLICE_S``, appending each latency to ``took_us``."""
    end = time.monotonic() + SLICE_S
    while time.monotonic() < end:
        began = time.perf_counter()
        commit()
        took_us.append((time.perf_counter() - began) * 1e6)


@contextmanager
def append(folder: Path, parts: list[bytes]) -> Iterator[Commit]:
    """Yield a commit function that appends to a file."""
    handle = os.open(folder / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def commit() -> None:
        os.writev(handle, parts)
        os.fdatasync(handle)

    yield commit
    os.close(handle)


@contextmanager
def written(folder: Path, parts: list[bytes]) -> Iterator[Commit]:
    """Yield a commit function that overwrites allocated blocks."""
    size = sum(map(len, parts))
    pages = -(-size // 4_096) * 4_096
    handle = os.open(folder / "log", os.O_RDWR | os.O_CREAT)
    for at in range(0, WRITTEN_BYTES, 1 << 20):
        os.pwrite(handle, bytes(1 << 20), at)
    os.fsync(handle)
    at = 0

    def commit() -> None:
        nonlocal at
        os.pwritev(handle, parts, at)
        os.fdatasync(handle)
        at = at + pages if at + 2 * pages <= WRITTEN_BYTES else 0

    yield commit
    os.close(handle)


@contextmanager
def lmdb_commits(folder: Path, parts: list[bytes]) -> Iterator[Commit]:
    """Yield a commit function that runs one LMDB transaction."""
    data = b"".join(parts)
    lsn = 0

    def commit() -> None:
        nonlocal lsn
        store.put_commit([piece(lsn, data)])
        lsn += len(data)

    with LogStore(folder, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        yield commit


@contextmanager
def ahead(folder: Path, parts: list[bytes]) -> Iterator[Commit]:
    """Yield a commit function that uses the node's write-ahead journal."""
    size = sum(map(len, parts))
    lsn = 0

    def commit() -> None:
        nonlocal lsn
        writer.put(lsn, parts)
        lsn += size

    with LogStore(folder, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        journal = open_journal(store, Starts(1, 0, was_clean=False))
        journal.begin(1)
        writer = WriteAhead(store, journal)
        yield commit
