"""Measure the best rate at which a simple program can write and sync incompressible data.

The program never has more unsynced bytes than the producers of the same row have in flight. It tries
buffered and direct writes, each with one thread and with two that overlap their writes and syncs,
and then runs the fastest of the four.
"""

import errno
import itertools
import mmap
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import quantiles
from typing import NamedTuple

from bench.peers.measure import Sample
from bench.sustained.meter import MIB, Run

UNSYNCED_BYTES = 6 * MIB
POOL_BYTES = 40 * UNSYNCED_BYTES
# As much as the row's topic retains.
FILE_BYTES = 64 * UNSYNCED_BYTES
PREALLOCATED_BYTES = 10 * UNSYNCED_BYTES
PROBE_S = 1.5
FLAGS = {"buffered": 0, "direct": os.O_DIRECT}


class Method(NamedTuple):
    """A key of ``FLAGS``, and the number of threads that share ``UNSYNCED_BYTES``."""

    mode: str
    threads: int


def _write_block(descriptor: int, pool: memoryview, position: int, size: int, offset: int) -> None:
    if os.pwrite(descriptor, pool[position % POOL_BYTES :][:size], offset) != size:
        raise OSError(errno.ENOSPC, f"short write at offset {offset}")


def _write(path: Path, pool: memoryview, method: Method, seconds: float, *, grows: bool) -> Sample:
    """Write with an fdatasync each: to new preallocated blocks, or wrapping at ``FILE_BYTES``."""
    size = UNSYNCED_BYTES // method.threads

    def write(positions: Iterator[int]) -> list[float]:
        latencies_s: list[float] = []
        while (before_s := time.perf_counter()) < start_s + seconds or len(latencies_s) < 2:
            position = next(positions)
            if grows and position % PREALLOCATED_BYTES == 0:
                os.posix_fallocate(descriptor, position, PREALLOCATED_BYTES)
            offset = position if grows else position % FILE_BYTES
            _write_block(descriptor, pool, position, size, offset)
            os.fdatasync(descriptor)
            latencies_s.append(time.perf_counter() - before_s)
        return latencies_s

    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | FLAGS[method.mode])
    try:
        positions = itertools.count(os.fstat(descriptor).st_size if grows else 0, size)
        start_s = time.perf_counter()
        with ThreadPoolExecutor(method.threads) as threads:
            latencies_s = [*itertools.chain(*threads.map(write, [positions] * method.threads))]
        elapsed_s = time.perf_counter() - start_s
    finally:
        os.close(descriptor)
    return {
        "mb_per_s": len(latencies_s) * size / elapsed_s / 1e6,
        "p99_us": quantiles(latencies_s, n=100, method="inclusive")[-1] * 1e6,
        "load": f"{method.mode} writes of {size // MIB} MiB, {method.threads} at a time",
    }


def _allocate(path: Path, pool: memoryview) -> None:
    """Write every block once, so that the first method does not pay for their allocation."""
    with path.open("wb", buffering=0) as file:
        for offset in range(0, FILE_BYTES, UNSYNCED_BYTES):
            _write_block(file.fileno(), pool, offset, UNSYNCED_BYTES, offset)
        os.fsync(file.fileno())


def synced_writes(run: Run, *, size: int, grows: bool = False) -> Sample:
    """Measure the fastest method, in messages of ``size`` bytes per second."""
    # Direct writes need an aligned buffer, and huge pages make each request contiguous.
    memory = mmap.mmap(-1, POOL_BYTES, flags=mmap.MAP_PRIVATE)
    memory.madvise(mmap.MADV_HUGEPAGE)
    pool, path = memoryview(memory), run.directory / "log"
    pool[:] = os.urandom(POOL_BYTES)
    write = partial(_write, path, pool, grows=grows)
    os.sync()
    if not grows:
        _allocate(path, pool)
    rates = {}
    for method in itertools.starmap(Method, itertools.product(FLAGS, (1, 2))):
        try:
            rates[method] = write(method, PROBE_S)["mb_per_s"]
        except OSError as error:
            # Some file systems reject direct I/O.
            if error.errno != errno.EINVAL:
                raise
    sample = write(max(rates, key=rates.__getitem__), run.seconds)
    probes = {f"{mode}_{threads}_probe_mb_per_s": rate for (mode, threads), rate in rates.items()}
    return {"value": sample["mb_per_s"] * 1e6 / size, **sample, **probes}
