"""A pytest plugin that records the cost of each test: ``-p tests.support.cpu_times`` (Linux only).

It appends the CPU seconds, elapsed seconds, outcome and id of each test to ``build/test-times.tsv``.
CPU time includes fixtures and child processes, except for the workers of a killed node.
"""

import os
import resource
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_OUTCOME = pytest.StashKey[str]()


def _descendants_cpu_s(pid: int | str) -> float:
    total_s = 0.0
    # A process or a thread can exit at any time.
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                for child in (thread / "children").read_text().split():
                    fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                    # utime, stime, cutime and cstime; see proc_pid_stat(5).
                    total_s += sum(map(int, fields[11:15])) / _TICKS_PER_S
                    total_s += _descendants_cpu_s(child)
    return total_s


def _cpu_s() -> float:
    reaped = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + reaped.ru_utime + reaped.ru_stime + _descendants_cpu_s(os.getpid())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator:
    report = yield
    if not report.passed:
        item.stash[_OUTCOME] = report.outcome
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator:
    cpu_before_s, started_s = _cpu_s(), time.monotonic()
    result = yield
    cpu_s, elapsed_s = max(0, _cpu_s() - cpu_before_s), time.monotonic() - started_s
    outcome = item.stash.get(_OUTCOME, "passed")
    with (item.config.rootpath / "build/test-times.tsv").open("a", encoding="utf-8") as file:
        file.write(f"{cpu_s:.3f}\t{elapsed_s:.3f}\t{outcome}\t{item.nodeid}\n")
    return result
