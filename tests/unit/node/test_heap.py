"""HeapTrimmer trimming after a load spike."""

import ctypes
import os
import subprocess
import sys

import pytest

from sprawl.limits import HEAP_IDLE_COUNT, HEAP_LOAD_BYTES
from sprawl.node.process.heap import TRIM_INTERVAL_TICKS, HeapTrimmer


async def _trims(*held: int) -> list[int]:
    """Return the indexes of the ticks that trimmed the heap."""
    trims: list[int] = []
    samples: list[int] = []
    heap = HeapTrimmer(lambda: samples[-1], lambda: trims.append(len(samples) - 1))
    for count in held:
        samples.append(count)
        await heap.tick()
    return trims


async def test_heap_is_trimmed_once_after_the_load_ends() -> None:
    calm = [0] * HEAP_IDLE_COUNT
    assert await _trims(*calm, HEAP_LOAD_BYTES, *calm, *calm) == [2 * HEAP_IDLE_COUNT]


async def test_short_pause_does_not_trim() -> None:
    pause = [HEAP_LOAD_BYTES, *[0] * (HEAP_IDLE_COUNT - 1)]
    assert await _trims(*pause * 5) == []


async def test_light_load_trims_only_at_long_intervals() -> None:
    trims = await _trims(*[HEAP_LOAD_BYTES - 1] * (2 * TRIM_INTERVAL_TICKS))
    assert trims == [TRIM_INTERVAL_TICKS - 1, 2 * TRIM_INTERVAL_TICKS - 1]


_THREADS = """
import ctypes, sys, threading
from sprawl.node.process.heap import use_single_arena

if sys.argv[1] == "shared":
    use_single_arena()
threads = [threading.Thread(target=bytearray, args=(100_000,)) for _ in range(3)]
for thread in threads:
    thread.start()
    thread.join()
libc = ctypes.CDLL(None)
libc.malloc_info(0, ctypes.c_void_p.in_dll(libc, "stdout"))
libc.fflush(None)
"""


@pytest.mark.skipif(
    not hasattr(ctypes.CDLL(None), "malloc_info"), reason="heaps of the GNU C library"
)
def test_all_threads_share_one_arena() -> None:
    def heaps_count(how: str) -> int:
        command = [sys.executable, "-c", _THREADS, how]
        env = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
        report = subprocess.run(command, check=True, capture_output=True, env=env).stdout
        return report.count(b"<heap ")

    assert heaps_count("shared") == 1 < heaps_count("as they are")
