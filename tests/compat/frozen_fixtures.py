"""Fixtures that unpack the test's ``case``, and make its nodes."""

import time
from contextlib import closing

import pytest

from sprawl.system.clock import SystemClock
from tests.compat.cases import CASES
from tests.compat.deployment import unpack
from tests.support.nodes.cluster import Nodes


def named_cases(*ids):
    return [pytest.param(next(case for case in CASES if case.id == one), id=one) for one in ids]


@pytest.fixture
def expected(case, tmp_path, monkeypatch):
    """Unpack the case and return what the release served from it.

    For a case with deadlines, the clock resumes when the release stopped, whatever today's date is.
    """
    served = unpack(case.archive, tmp_path)
    if case.has_deadlines:
        set_clock(monkeypatch, served["stopped_ns"])
    return served


def set_clock(monkeypatch, now_ns):
    """Set the wall clock of the ``sprawlctl`` fixture, and of the nodes that start from now on."""
    offset_ns = now_ns - time.time_ns()
    monkeypatch.setenv("COMPAT_CLOCK_OFFSET_NS", str(offset_ns))
    monkeypatch.setattr(SystemClock, "now_ns", staticmethod(lambda: time.time_ns() + offset_ns))


@pytest.fixture
def nodes(case, tmp_path):
    with closing(Nodes(tmp_path)) as cluster:
        for number in range(case.nodes):
            cluster.make(f"n{number}", **case.settings(tmp_path)).program = "isolated"
        yield cluster.all
