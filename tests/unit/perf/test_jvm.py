"""The warm-up of a JVM, and the rule that a ratio against a JVM that still compiles is withheld."""

import ctypes
import os
import threading
import time
from types import SimpleNamespace

import pytest

from bench.sustained import jvm, report
from bench.sustained.rows import Row, Side
from bench.sustained.runner import Runner
from perf import compare

PR_SET_NAME = 15
STEP_S = 10


class FakeJvm:
    """A process whose compilers use the next of ``shares`` in each step, and the clock."""

    def __init__(self, monkeypatch, shares: list[float]) -> None:
        self.shares, self.compiler_s, self.now_s = shares, 0.0, 0.0
        monkeypatch.setattr(jvm, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(jvm, "read_cpu_seconds", lambda _: (self.compiler_s, self.now_s))

    def step(self):
        meter = jvm.CompilerMeter([1])
        self.compiler_s += self.shares.pop(0) * STEP_S
        self.now_s += STEP_S
        return meter.sample()


@pytest.mark.parametrize(("seconds_max", "steps_count"), [(600, 4), (15, 2), (0, 1)])
def test_warm_up_ends_well_below_the_limit_or_at_its_deadline(
    monkeypatch, seconds_max, steps_count
):
    process = FakeJvm(monkeypatch, [0.6, 0.2, 0.04, 0.02, 0.01])
    jvm.repeat_until_warm([1], process.step, seconds_max)
    assert process.now_s == steps_count * STEP_S


def test_warm_up_ends_when_the_caller_must_stop(monkeypatch):
    process = FakeJvm(monkeypatch, [0.6, 0.5, 0.4])
    jvm.repeat_until_warm([1], process.step, 600, must_stop=lambda: len(process.shares) == 1)
    assert process.now_s == 2 * STEP_S


@pytest.mark.parametrize(("seconds_max", "share"), [(600, 0.04), (15, 0.22), (-1, 0.6)])
def test_measurement_is_repeated_until_it_is_warm_or_time_is_up(monkeypatch, seconds_max, share):
    process = FakeJvm(monkeypatch, [0.6, 0.22, 0.06, 0.04, 0.01])
    sample = jvm.first_warm_sample(process.step, seconds_max)
    assert sample["compiler_share"] == pytest.approx(share)


def test_only_compiler_threads_count_as_compilation():
    meter, samples = jvm.CompilerMeter([os.getpid()]), []

    def spin(name: bytes) -> None:
        ctypes.CDLL(None).prctl(PR_SET_NAME, name)
        while time.thread_time() < 0.05:
            pass
        samples.append(meter.sample())

    for name in (b"data-plane", b"C2 CompilerThread0"):
        thread = threading.Thread(target=spin, args=(name,))
        thread.start()
        thread.join()
    assert samples[0]["compiler_share"] == 0
    assert 0 < samples[1]["compiler_share"] < 1


@pytest.mark.parametrize(("share", "is_withheld"), [(0.049, False), (0.05, True), (0.6, True)])
def test_ratio_is_withheld_while_the_peer_compiles(monkeypatch, share, is_withheld):
    monkeypatch.setattr("bench.sustained.runner.wait_for_idle_disk", lambda _: None)
    sides = {
        "sprawl": Side(lambda _: {"value": 30.0, "compiler_share": 0.0}, "synced"),
        "kafka": Side(lambda _: {"value": 10.0, "compiler_share": share}, "not synced"),
    }
    result = Runner(1, 3).measure(Row("row", "title", sides), list(sides))
    verdict = compare.judge(compare.Budget("row", against="kafka", at_least=1), result, 1.5)
    assert result["systems"]["kafka"]["median"]["value"] == 10
    assert (verdict.word, verdict.figure) == (("unmeasured", None) if is_withheld else ("ok", 3))
    assert ("kafka" in result["ratios"]) == ("kafka" in result["round_ratios"]) != is_withheld
    assert ("3.00×" in report.table(result)) != is_withheld
    assert ("no ratio: the JIT compiler" in report.table(result)) == is_withheld
