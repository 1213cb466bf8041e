"""Keep freed memory while a worker is busy, and return it to the system afterwards.

By default glibc unmaps each large buffer. Faulting in the next one then costs more than filling it.
"""

import ctypes
import threading
import time
from typing import Final

from sprawl.limits import WORKER_HEAP_IDLE_S, WORKER_HEAP_RETAINED_BYTES, WORKER_HEAP_TRIM_S

RETAINING_HEAP: Final = {
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(WORKER_HEAP_RETAINED_BYTES),
}
"""The environment variables that make glibc reuse large buffers. Others ignore them."""


class HeapTrimmer:
    """Returns free memory to the system when the heap is idle, and every ``WORKER_HEAP_TRIM_S``.

    glibc itself trims only the top of the heap, so the holes below it would stay resident.
    """

    def __init__(self) -> None:
        self._is_in_use = False
        self._untrimmed_s = 0.0
        if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
            self._trim = trim
            threading.Thread(target=self._run, name="worker-trim", daemon=True).start()

    def postpone(self) -> None:
        """Record that large buffers are being allocated."""
        self._is_in_use = True

    def tick(self) -> None:
        """Trim the heap if that is due. Runs every ``WORKER_HEAP_IDLE_S``."""
        self._untrimmed_s += WORKER_HEAP_IDLE_S
        if not self._is_in_use or self._untrimmed_s >= WORKER_HEAP_TRIM_S:
            self._trim(0)
            self._untrimmed_s = 0.0
        self._is_in_use = False

    def _run(self) -> None:
        while True:
            time.sleep(WORKER_HEAP_IDLE_S)
            self.tick()
