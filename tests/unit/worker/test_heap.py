"""When a worker returns free memory to the system."""

from unittest.mock import Mock

from sprawl.limits import WORKER_HEAP_IDLE_S, WORKER_HEAP_TRIM_S
from sprawl.worker import heap


def test_heap_is_trimmed_when_idle_and_periodically_while_in_use(monkeypatch):
    monkeypatch.setattr(heap, "threading", Mock())
    monkeypatch.setattr(heap, "ctypes", Mock())
    trimmer, trim = heap.HeapTrimmer(), heap.ctypes.CDLL().malloc_trim
    for _ in range(round(2 * WORKER_HEAP_TRIM_S / WORKER_HEAP_IDLE_S)):
        trimmer.postpone()
        trimmer.tick()
    assert trim.call_count == 2
    trimmer.tick()
    assert trim.call_count == 3
