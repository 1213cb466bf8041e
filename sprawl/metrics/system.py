"""Sample system and process load once a second.

A sample takes well under a millisecond. Rates cover the interval since the previous sample.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import psutil

from sprawl.metrics.capacity import Capacity
from sprawl.metrics.registry import SystemSample
from sprawl.system.clock import SECOND_NS, Clock

# A trend compares two consecutive means of _TREND_SAMPLES samples each. They must differ by at
# least _TREND_POINTS percentage points.
_TREND_SAMPLES: Final = 30
_TREND_POINTS: Final = 1.0
# A node without client traffic and below this utilization reads the slow gauges less often.
_IDLE_PERCENT: Final = 3
_IDLE_GAUGES_NS: Final = 5 * SECOND_NS
_SCHEDSTAT_PATH: Final = Path("/proc/thread-self/schedstat")


class _SlowGauges(NamedTuple):
    """The figures that take most of a sample's time."""

    memory_ratio: float
    disk_percent: float
    network_bytes_per_s: float
    heap_objects: int
    open_files: int


class GcClock:
    """A ``gc`` callback that accumulates the time spent in garbage collection."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_ns = 0
        self.total_ns = 0

    def __call__(self, phase: str, _: dict[str, int]) -> None:
        """Record the ``start`` or ``stop`` of a collection."""
        now_ns = self._clock.monotonic_ns()
        if phase == "start":
            self._since_ns = now_ns
        else:
            self.total_ns += now_ns - self._since_ns


class LoadSampler(Protocol):
    """A source of load samples."""

    latest: SystemSample

    def sample(self) -> SystemSample:
        """Take a sample, which becomes ``latest``."""

    def close(self) -> None:
        """Release the sampler's resources."""


class SystemLoad:
    """The system load sampler, for the event loop thread. ``close`` removes its ``gc`` callback."""

    def __init__(
        self,
        clock: Clock,
        directory: str,
        counters: Callable[[], Mapping[str, int]],
        link_bytes: Callable[[], int],
        task_count: Callable[[], int],
    ) -> None:
        self._clock = clock
        self._directory = directory
        self._counters = counters
        self._link_bytes = link_bytes
        self._task_count = task_count
        self._process = psutil.Process()
        self._gc = GcClock(clock)
        gc.callbacks.append(self._gc)
        self._capacity = Capacity()
        self._at_ns = clock.monotonic_ns()
        self._messages, self._client_bytes = self._read_counters()
        self._peer_bytes = link_bytes()
        self._gauges: _SlowGauges | None = None
        self._gauges_at_ns = self._at_ns - SECOND_NS
        self._network_bytes = _network_bytes()
        self._gc_ns = 0
        self._cpu_seconds = time.process_time()
        self._loop_seconds = time.thread_time()
        self._wait_seconds = _run_queue_seconds() or 0.0
        self._cpu_trend = Trend()
        self._memory_trend = Trend()
        self.latest = self._sample(1.0)

    def sample(self) -> SystemSample:
        """Take a sample. Rates cover the interval since the previous call."""
        now_ns = self._clock.monotonic_ns()
        elapsed_s = max((now_ns - self._at_ns) / SECOND_NS, 1e-3)
        self._at_ns = now_ns
        self.latest = self._sample(elapsed_s)
        return self.latest

    def close(self) -> None:
        """Unregister the ``gc`` callback."""
        if self._gc in gc.callbacks:
            gc.callbacks.remove(self._gc)

    def _sample(self, elapsed_s: float) -> SystemSample:
        (messages, client_bytes), peer_bytes = self._read_counters(), self._link_bytes()
        received, served = messages - self._messages, client_bytes - self._client_bytes
        traffic_bytes = served + peer_bytes - self._peer_bytes
        self._messages, self._client_bytes, self._peer_bytes = messages, client_bytes, peer_bytes
        gc_ns = self._gc.total_ns - self._gc_ns
        self._gc_ns = self._gc.total_ns
        cpu_percent = self._capacity.cpu_percent(elapsed_s)
        memory = self._process.memory_info()
        cpu_seconds, loop_seconds = time.process_time(), time.thread_time()
        loop_s, self._loop_seconds = loop_seconds - self._loop_seconds, loop_seconds
        used_s, self._cpu_seconds = cpu_seconds - self._cpu_seconds, cpu_seconds
        wait_seconds = _run_queue_seconds() or self._wait_seconds
        wait_s, self._wait_seconds = wait_seconds - self._wait_seconds, wait_seconds
        utilization = max(loop_s, used_s / self._capacity.cpus_count) * 100 / elapsed_s
        if self._capacity.quota_cores:
            utilization = max(utilization, cpu_percent)
        gauges = self._read_gauges(is_idle=not (received or served) and utilization < _IDLE_PERCENT)
        return SystemSample(
            cpu_percent=cpu_percent,
            **gauges._asdict(),
            traffic_bytes_per_s=max(traffic_bytes, 0) / elapsed_s,
            message_rate=max(received, 0) / elapsed_s,
            cpu_trend=self._cpu_trend.after(cpu_percent),
            memory_trend=self._memory_trend.after(gauges.memory_ratio * 100),
            gc_cpu_fraction=min(gc_ns / SECOND_NS / elapsed_s, 1.0),
            tasks_count=self._task_count() + threading.active_count(),
            allocated_bytes=memory.vms,
            resident_bytes=memory.rss,
            cpu_seconds=cpu_seconds,
            process_cpu_percent=round(100 * used_s / elapsed_s, 1),
            utilization_percent=round(min(utilization, 100.0), 1),
            loop_busy_percent=round(min(100 * (loop_s + wait_s) / elapsed_s, 100.0), 1),
        )

    def _read_gauges(self, *, is_idle: bool) -> _SlowGauges:
        age_ns = self._at_ns - self._gauges_at_ns
        if self._gauges is None or not is_idle or age_ns >= _IDLE_GAUGES_NS:
            before, self._network_bytes = self._network_bytes, _network_bytes()
            elapsed_s, self._gauges_at_ns = max(age_ns / SECOND_NS, 1e-3), self._at_ns
            self._gauges = _SlowGauges(
                memory_ratio=self._capacity.memory_ratio(),
                disk_percent=psutil.disk_usage(self._directory).percent,
                network_bytes_per_s=max(self._network_bytes - before, 0) / elapsed_s,
                heap_objects=sys.getallocatedblocks(),
                open_files=_open_files(),
            )
        return self._gauges

    def _read_counters(self) -> tuple[int, int]:
        """Return the total messages received and the total bytes of client traffic."""
        counters = self._counters()
        traffic_bytes = counters.get("bytes_in", 0) + counters.get("bytes_out", 0)
        return counters.get("messages_received", 0), traffic_bytes


class Trend:
    """Detects a trend by comparing the newer and older halves of a sliding window."""

    def __init__(self) -> None:
        self._values: list[float] = []

    def after(self, value: float) -> int:
        """Add a value and return the trend: −1 falling, 0 flat or 1 rising."""
        self._values.append(value)
        del self._values[: -2 * _TREND_SAMPLES]
        half = len(self._values) // 2
        if half == 0:
            return 0
        older = sum(self._values[:half]) / half
        newer = sum(self._values[half:]) / (len(self._values) - half)
        if abs(newer - older) < _TREND_POINTS:
            return 0
        return 1 if newer > older else -1


def _run_queue_seconds() -> float | None:
    """Return the total time that this thread has waited for a CPU, if the kernel reports it."""
    try:
        return int(_SCHEDSTAT_PATH.read_bytes().split()[1]) / SECOND_NS
    except OSError, IndexError, ValueError:
        return None


def _open_files() -> int:
    """Count open file descriptors. Linux 6.2 and later report the count as the directory size."""
    try:
        own = Path("/proc/self/fd")
        return own.stat().st_size or sum(1 for _ in own.iterdir())
    except FileNotFoundError:
        return int(psutil.Process().num_fds())


def _network_bytes() -> int:
    counters = psutil.net_io_counters()
    return int(counters.bytes_recv + counters.bytes_sent) if counters else 0
