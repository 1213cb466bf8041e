"""Measure the rate at which one thread can write and sync incompressible data."""

import errno
import itertools
import mmap
import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import quantiles

from bench.peers.measure import Sample
from bench.sustained.meter import MIB, Run

# About as much as the producers of the same row have in flight.
WRITE_BYTES = 4 * MIB
POOL_BYTES = 256 * MIB
FILE_BYTES = 1024 * MIB
PREALLOCATED_BYTES = 64 * MIB
PROBE_S = 2.0
METHODS = {"buffered": 0, "direct": os.O_DIRECT}


def _write(path: Path, pool: memoryview, method: str, seconds: float, *, grows: bool) -> Sample:
    """Write with an fdatasync each: to new preallocated blocks, or wrapping at ``FILE_BYTES``."""
    latencies_s = []
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | METHODS[method])
    try:
        start_s = now_s = time.perf_counter()
        for position in itertools.count(os.fstat(descriptor).st_size if grows else 0, WRITE_BYTES):
            if grows and position % PREALLOCATED_BYTES == 0:
                os.posix_fallocate(descriptor, position, PREALLOCATED_BYTES)
            block = pool[position % POOL_BYTES :][:WRITE_BYTES]
            if (
                os.pwrite(descriptor, block, position if grows else position % FILE_BYTES)
                != WRITE_BYTES
            ):
                raise OSError(errno.ENOSPC, "short write", str(path))
            os.fdatasync(descriptor)
            before_s, now_s = now_s, time.perf_counter()
            latencies_s.append(now_s - before_s)
            if now_s - start_s >= seconds and len(latencies_s) > 1:
                break
    finally:
        os.close(descriptor)
    rate = len(latencies_s) * WRITE_BYTES / (now_s - start_s)
    return {
        "mb_per_s": rate / 1e6,
        "p99_us": quantiles(latencies_s, n=100, method="inclusive")[-1] * 1e6,
        "load": f"{method} writes of {WRITE_BYTES // MIB} MiB",
    }


def synced_writes(run: Run, *, size: int, grows: bool = False) -> Sample:
    """Measure the faster of buffered and direct writes, in messages of ``size`` bytes per second."""
    # Direct writes need an aligned buffer.
    pool = memoryview(mmap.mmap(-1, POOL_BYTES))
    pool[:] = os.urandom(POOL_BYTES)
    write = partial(_write, run.directory / "log", pool, grows=grows)
    os.sync()
    # The first pass allocates the file, which would count against whichever method came first.
    write("buffered", PROBE_S)
    rates = {"buffered": write("buffered", PROBE_S)["mb_per_s"]}
    # Some file systems reject direct I/O.
    with suppress(OSError):
        rates["direct"] = write("direct", PROBE_S)["mb_per_s"]
    sample = write(max(rates, key=rates.__getitem__), run.seconds)
    probes = {f"{method}_probe_mb_per_s": rate for method, rate in rates.items()}
    return {"value": sample["mb_per_s"] * 1e6 / size, **sample, **probes}
