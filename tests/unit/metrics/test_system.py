"""System and process load sampling."""

import gc
import time
from pathlib import Path

import pytest

from sprawl.metrics.capacity import Capacity
from sprawl.metrics.system import SystemLoad, Trend
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.clock import ManualClock


def test_a_sample_measures_this_process(tmp_path: Path) -> None:
    clock, messages = ManualClock(), 100
    load = SystemLoad(
        clock, str(tmp_path), lambda: {"messages_received": messages}, lambda: 0, lambda: 3
    )
    try:
        messages += 50
        clock.advance(2 * SECOND_NS)
        sample = load.sample()
        assert load.latest is sample
        assert sample.message_rate == 25
        assert 0 <= sample.cpu_percent <= 100
        assert 0 < sample.memory_ratio < 1
        assert 0 < sample.disk_percent <= 100
        assert 5 << 20 < sample.resident_bytes < sample.allocated_bytes
        assert sample.tasks_count >= 4
        assert sample.open_files >= 3
        assert sample.cpu_seconds > 0
        assert sample.heap_objects > 1000
    finally:
        load.close()


def test_gc_time_is_counted_until_close(tmp_path: Path) -> None:
    before = list(gc.callbacks)
    load = SystemLoad(ManualClock(), str(tmp_path), dict, lambda: 0, lambda: 0)
    assert len(gc.callbacks) == len(before) + 1
    gc.collect()
    load.close()
    load.close()
    assert gc.callbacks == before


def test_trend_requires_a_change_of_one_percentage_point() -> None:
    trend = Trend()
    assert [trend.after(value) for value in (50.0, 50.4, 50.2)] == [0, 0, 0]
    assert [trend.after(90.0) for _ in range(9)][-1] == 1
    assert [trend.after(1.0) for _ in range(80)][30] == -1
    assert trend.after(1.0) == 0


@pytest.mark.parametrize(
    ("loop_s", "cpu_percent", "quota_cores", "expected"),
    [(0.02, 100, None, 2), (1, 6, None, 100), (0.2, 90, 0.25, 90), (0.9, 25, 4, 90)],
    ids=["busy host", "busy loop on a large host", "small quota", "large quota"],
)
def test_utilization(tmp_path, monkeypatch, loop_s, cpu_percent, quota_cores, expected) -> None:
    clock, used_s = ManualClock(), 0
    monkeypatch.setattr(time, "thread_time", lambda: used_s)
    monkeypatch.setattr(time, "process_time", lambda: used_s)
    monkeypatch.setattr(Capacity, "cpu_percent", lambda *_: cpu_percent)
    monkeypatch.setattr(Capacity, "quota_cores", quota_cores)
    load = SystemLoad(clock, str(tmp_path), dict, lambda: 0, lambda: 0)
    load.close()
    clock.advance(SECOND_NS)
    used_s = loop_s
    assert load.sample().utilization_percent == expected


def test_idle_node_reads_slow_gauges_every_five_seconds(tmp_path, monkeypatch) -> None:
    clock, counters, ratios = ManualClock(), {}, iter((0.1, 0.2, 0.3))
    for name in ("thread_time", "process_time"):
        monkeypatch.setattr(time, name, lambda: 0)
    monkeypatch.setattr(Capacity, "quota_cores", None)
    monkeypatch.setattr(Capacity, "memory_ratio", lambda _: next(ratios))
    load = SystemLoad(clock, str(tmp_path), lambda: counters, lambda: 0, lambda: 0)
    load.close()
    for expected in (0.1, 0.1, 0.1, 0.1, 0.2):
        clock.advance(SECOND_NS)
        assert load.sample().memory_ratio == expected
    counters["bytes_in"] = 1
    assert load.sample().memory_ratio == 0.3


def test_busy_time_includes_waiting_for_a_cpu(tmp_path, monkeypatch) -> None:
    clock, used_s, path = ManualClock(), 0, tmp_path / "schedstat"
    monkeypatch.setattr(time, "thread_time", lambda: used_s)
    monkeypatch.setattr("sprawl.metrics.system._SCHEDSTAT_PATH", path)
    load = SystemLoad(clock, str(tmp_path), dict, lambda: 0, lambda: 0)
    load.close()
    for text, expected in (("1 700000000 9", 95), ("", 25), ("1 800000000 9", 35)):
        path.write_text(text)
        clock.advance(SECOND_NS)
        used_s += 0.25
        assert load.sample().loop_busy_percent == expected
