"""The pacing of bulk work, on simulated clocks."""

import pytest

from sprawl.limits import WORKER_PACED_BURST_NS
from sprawl.worker import pacing
from sprawl.worker.pacing import Pacer, native_yield_point, yield_point


class Thread:
    """Stands in for the clocks of a thread, and records its sleeps."""

    def __init__(self):
        self.pacer = Pacer()
        self.cpu_ns = self.blocked_ns = self.slept_ns = 0

    def monotonic_ns(self):
        return self.cpu_ns + self.blocked_ns + self.slept_ns

    def thread_time_ns(self):
        return self.cpu_ns

    def sleep(self, seconds):
        self.slept_ns += max(0, round(seconds * 1e9))

    def work(self, blocked_ns=0):
        for _ in range(100):
            self.cpu_ns += WORKER_PACED_BURST_NS // 2
            self.blocked_ns += blocked_ns
            yield_point()


@pytest.fixture
def thread(monkeypatch):
    thread = Thread()
    monkeypatch.setattr(pacing, "time", thread)
    monkeypatch.setattr(thread.pacer._condition, "wait", thread.sleep)
    return thread


@pytest.mark.parametrize("percent", [25, 60])
def test_paced_work_uses_its_share_of_a_cpu(thread, percent):
    with thread.pacer.bulk_work(1, percent):
        thread.work()
    assert 100 * thread.cpu_ns / thread.monotonic_ns() == pytest.approx(percent)
    assert native_yield_point() is None


def test_work_that_waits_for_a_cpu_is_not_slowed_further(thread):
    with thread.pacer.bulk_work(1, 25):
        thread.work(blocked_ns=100 * WORKER_PACED_BURST_NS)
    assert thread.slept_ns == 0


def test_expedite_applies_to_running_and_queued_work_but_not_to_later_generations(thread):
    with thread.pacer.bulk_work(1, 25):
        thread.pacer.expedite(1)
        thread.work()
    for generation in (0, 1, 2):
        with thread.pacer.bulk_work(generation, 25):
            thread.work()
        assert (thread.slept_ns > 0) == (generation == 2)
