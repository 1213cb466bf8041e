"""Rows T1 and T2: wall clock jumps at runtime and across restarts.

libfaketime shifts only the wall clock. TTL and retention are one hour and only seconds really pass,
so no message may be removed.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.faults.faults import ClockStep, ClockStrobe, set_clock
from tests.faults.harness import Harness, note_result, per_form
from tests.needs import faked_clock, faketime

pytestmark = [pytest.mark.fault, pytest.mark.timeout(600), pytest.mark.needs("faketime")]

_HOUR_S = 3_600
_DAY_S = 86_400
_COUNT = 20
# Long enough for a heavily loaded machine.
_PATIENCE_S = 60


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


class Node:
    """The harness's node with a topic of each kind, whose messages are on disk alone."""

    def __init__(self, harness: Harness, http: httpx.Client) -> None:
        self._node = harness.node
        self._draw = harness.draw
        self._http = http
        self._node.start()
        self.put("lifetime", {"ttl_s": _HOUR_S})
        self.put("retention", {"retention": {"age_s": _HOUR_S}})

    def put(self, topic: str, config: dict[str, Any]) -> None:
        """Create a topic with ``_COUNT`` messages and evict them from memory."""
        self.ask("PUT", f"/v1/topics/{topic}", json=config)
        body = {"messages": [{"payload": str(number)} for number in range(_COUNT)]}
        kind = {"content-type": "application/vnd.sprawl.messages+json"}
        self.ask("POST", f"/v1/topics/{topic}/messages", json=body, headers=kind)
        self.ask("POST", "/store/tiers", json={"topic": topic, "tier": "disk"})

    def restart(self) -> None:
        """Restart after a graceful shutdown or a kill."""
        if self._draw.random() < 0.5:
            assert self._node.stop() == 0
        else:
            self._node.kill()
        self._node.start()

    def ask(self, method: str, path: str, **more: Any) -> Any:
        response = self._http.request(method, path, **more)
        assert response.is_success, response.text
        return response.json()

    def held(self, topic: str) -> int:
        """Return the number of readable messages after retention and cleaning."""
        self.ask("POST", "/store/compact")
        count, begin, is_at_end = 0, "earliest", False
        while not is_at_end:
            # A read that scans for over a second returns its current position.
            found = self.ask("GET", f"/v1/topics/{topic}/messages?from={begin}")
            count += len(found["messages"])
            begin, is_at_end = f"cursor:{found['cursor']}", found["up_to_date"]
        return count

    def clock(self) -> dict[str, Any]:
        found: dict[str, Any] = self.ask("GET", "/v1/node")["clock"]
        return found

    def wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, self.clock()
            time.sleep(0.1)


@pytest.fixture
def node(harness: Harness, clock: Path) -> Iterator[Node]:
    """A node whose clock is ``clock``."""
    assert clock.exists()
    with httpx.Client(base_url=harness.node.url, timeout=_PATIENCE_S) as http:
        yield Node(harness, http)


@pytest.mark.T2
def test_a_clock_years_ahead_across_restarts_removes_nothing(
    harness: Harness, clock: Path, node: Node
) -> None:
    with ClockStep(harness.history, 5 * 365 * _DAY_S).active(clock):
        for _ in range(per_form(1, 2, 10)):
            node.restart()
            node.wait(lambda: node.clock()["suspect"])
            assert (node.held("lifetime"), node.held("retention")) == (_COUNT, _COUNT)
    node.wait(lambda: not node.clock()["suspect"])
    assert (node.held("lifetime"), node.held("retention")) == (_COUNT, _COUNT)
    note_result("T2", "clock 5 years ahead over restarts", harness.seed, {"lost": 0})


@pytest.mark.T2
def test_a_jump_that_looks_like_a_downtime_removes_nothing(
    harness: Harness, clock: Path, node: Node
) -> None:
    with ClockStep(harness.history, 300 * _DAY_S).active(clock):
        node.restart()
        assert abs(node.clock()["difference_s"]) < _HOUR_S, "it is believed"
        node.put("short", {"retention": {"age_s": 1}})
        node.wait(lambda: node.ask("GET", "/v1/topics/short")["messages"] == 0)
        assert node.held("retention") == _COUNT, "retention works, and counts no downtime"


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
            assert not found["suspect"] and abs(found["difference_s"]) < _HOUR_S, found
            assert node.held("retention") == _COUNT


@pytest.mark.T1
def test_a_clock_that_strobes_loses_nothing_and_keeps_the_order(
    harness: Harness, clock: Path
) -> None:
    workload = harness.begin(ttl_share=0.2, ttl_s=_HOUR_S)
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
