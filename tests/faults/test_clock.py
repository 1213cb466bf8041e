"""Rows T1 and T2: wall clock jumps at runtime and across restarts.

libfaketime shifts only the wall clock. TTL and retention are one hour and only seconds really pass,
so no message may be removed.
"""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from sprawl.limits import CLOCK_DIFFERENCE_S_MAX
from tests.faults.clock_node import COUNT, HOUR_S, PATIENCE_S, Node
from tests.faults.faults import ClockStep, ClockStrobe, set_clock
from tests.faults.harness import Harness, note_result, per_form
from tests.support.needs import faked_clock, faketime

pytestmark = [pytest.mark.fault, pytest.mark.timeout(600), pytest.mark.needs("faketime")]

_DAY_S = 86_400


@pytest.fixture
def clock(harness: Harness) -> Path:
    """The timestamp file of the harness's node."""
    library = faketime()
    assert library is not None
    file = harness.folder / "clock"
    set_clock(file, 0)
    harness.node.settings.update(faked_clock(library))
    harness.node.settings.update(FAKETIME_TIMESTAMP_FILE=str(file), FAKETIME_NO_CACHE="1")
    return file


@pytest.fixture
def node(harness: Harness, clock: Path) -> Iterator[Node]:
    """A node whose clock is ``clock``."""
    assert clock.exists()
    with httpx.Client(base_url=harness.node.url, timeout=PATIENCE_S) as http:
        yield Node(harness, http)


@pytest.mark.T2
def test_a_clock_years_ahead_across_restarts_removes_nothing(
    harness: Harness, clock: Path, node: Node
) -> None:
    with ClockStep(harness.history, 5 * 365 * _DAY_S).active(clock):
        for _ in range(per_form(1, 2, 10)):
            node.restart()
            node.wait(lambda: node.clock()["suspect"])
            assert (node.held("ttl"), node.held("retention")) == (COUNT, COUNT)

    def has_recovered() -> bool:
        # Node time has stood still during the restarts, and TTLs keep it from making up a long pause.
        found = node.clock()
        return not found["suspect"] or CLOCK_DIFFERENCE_S_MAX < found["difference_s"] < PATIENCE_S

    node.wait(has_recovered)
    assert (node.held("ttl"), node.held("retention")) == (COUNT, COUNT)
    note_result("T2", "clock 5 years ahead over restarts", harness.seed, {"lost": 0})


@pytest.mark.T2
def test_a_jump_that_looks_like_a_downtime_removes_nothing(
    harness: Harness, clock: Path, node: Node
) -> None:
    with ClockStep(harness.history, 300 * _DAY_S).active(clock):
        node.restart()
        assert abs(node.clock()["difference_s"]) < HOUR_S, "it is believed"
        node.put("short", {"retention": {"age_s": 1}})
        node.wait(lambda: node.ask("GET", "/v1/topics/short")["messages"] == 0)
        assert node.held("retention") == COUNT, "retention works, and counts no downtime"


@pytest.mark.T2
def test_an_accepted_jump_removes_nothing_and_persists(
    harness: Harness, clock: Path, node: Node
) -> None:
    with ClockStep(harness.history, 5 * 365 * _DAY_S).active(clock):
        node.wait(lambda: node.clock()["suspect"])
        node.ask("POST", "/v1/node/clock:accept")
        for is_restarted in (False, True):
            if is_restarted:
                node.restart()
            found = node.clock()
            assert not found["suspect"] and abs(found["difference_s"]) < HOUR_S, found
            assert node.held("retention") == COUNT


@pytest.mark.T1
def test_a_clock_that_strobes_loses_nothing_and_keeps_the_order(
    harness: Harness, clock: Path
) -> None:
    workload = harness.begin(ttl_share=0.2, ttl_s=HOUR_S)
    strobe = ClockStrobe(harness.history, 600, 0.2)
    with strobe.active(clock):
        for _ in range(per_form(1, 3, 100)):
            workload.wait_for(500)
            harness.node.kill()
            harness.node.start()
        workload.wait_for(500)
    report = harness.check_history(workload)
    assert report.is_good, report.lines()
    figures = {"acknowledged": workload.acked_count, "lost": 0}
    note_result("T1", "wall clock 10 minutes off, strobing", harness.seed, figures)
