"""Measure how CPU load affects fsync latency, without Sprawl: the floor for any disk p99.

A 4 KiB write and ``fdatasync`` run 1,000 times per second, first with idle cores and then with both
busy. Latency is measured from the scheduled time; ``value`` is the busy p99 over the idle p50.

A hypervisor may pause a virtual machine that exhausts its CPU or disk quota. ``halted_ms`` is the
pause time per second seen by a process that polls the clock on a dedicated core (``python -m
bench.ceiling.halts SECONDS``).
"""

import os
import subprocess
import sys
import time
from pathlib import Path

SPAN_S = 4.0
EVERY_S = 1 / 1_000
#: Longer than any interrupt.
HALT_S = 0.001
BLOCK = b"m" * 4096
FILE_BYTES = 64 << 20


def halts(folder: Path) -> dict[str, float]:
    """Measure write latency with idle and with busy cores."""
    rest = appends(folder / "log", computes=False)
    command = [sys.executable, "-m", "bench.ceiling.halts", str(SPAN_S)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        os.sched_setaffinity(watch.pid, {0})
        busy = appends(folder / "log", computes=True)
        output, _ = watch.communicate()
    return {
        "value": busy[1] / rest[0],
        "p50_us": rest[0],
        "p99_us": rest[1],
        "busy_p50_us": busy[0],
        "busy_p99_us": busy[1],
        "halted_ms": float(output),
    }


def appends(path: Path, *, computes: bool) -> tuple[float, float]:
    """Return p50 and p99 write latency in µs. If ``computes``, spin between writes."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        for at in range(0, FILE_BYTES, 1 << 20):
            os.pwrite(handle, bytes(1 << 20), at)
        os.fsync(handle)
        took_us: list[float] = []
        due = time.perf_counter()
        end = due + SPAN_S
        while due < end:
            while (left := due - time.perf_counter()) > 0:
                if not computes:
                    time.sleep(left)
            os.pwrite(handle, BLOCK, len(took_us) * len(BLOCK) % FILE_BYTES)
            os.fdatasync(handle)
            took_us.append((time.perf_counter() - due) * 1e6)
            due += EVERY_S
    finally:
        os.close(handle)
    took_us.sort()
    return took_us[len(took_us) // 2], took_us[len(took_us) * 99 // 100]


def paused_ms(seconds: float) -> float:
    """Return the milliseconds per second during which this process did not run."""
    before = began = time.perf_counter()
    paused_s = 0.0
    while before < began + seconds:
        now = time.perf_counter()
        paused_s += now - before if now - before > HALT_S else 0
        before = now
    return paused_s * 1e3 / seconds


if __name__ == "__main__":
    print(paused_ms(float(sys.argv[1])))
