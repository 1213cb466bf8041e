"""Clock warnings, downtime recording and jumps of node time."""

import asyncio
import logging

import pytest

from sprawl._hot.timing import NodeTime
from sprawl.errors import TaskFailed
from sprawl.limits import CLOCK_STEP_S_MAX
from sprawl.node.node_clock import NodeClock
from sprawl.node.tasks import Tasks
from sprawl.system.clock import SECOND_NS, SystemClock

_YEAR_NS = 365 * 86_400 * SECOND_NS


class Wall(SystemClock):
    """The system clocks with an adjustable wall clock offset."""

    off_ns = 0
    sleep_ns = 0

    def now_ns(self) -> int:  # type: ignore[override]
        return SystemClock.now_ns() + self.off_ns

    def slept_ns(self) -> int:
        return self.sleep_ns

    def sleep(self, elapsed_ns: int) -> None:
        """Simulate a suspend, during which only the wall clock advances."""
        self.sleep_ns += elapsed_ns
        self.off_ns += elapsed_ns


def _fail(failure: TaskFailed) -> None:
    raise AssertionError(f"a task failed: {failure}")


async def test_suspect_clock_logs_one_warning_with_advice(
    caplog: pytest.LogCaptureFixture,
) -> None:
    wall = Wall()
    clock = NodeClock(NodeTime(), wall, Tasks(_fail))
    await clock.tick()
    assert not caplog.records
    wall.off_ns = -2 * CLOCK_STEP_S_MAX * SECOND_NS
    for _ in range(3):
        await clock.tick()
    (line,) = caplog.records
    assert line.levelno == logging.WARNING
    assert "sprawlctl node clock --accept" in line.getMessage()
    state = clock.state()
    assert state.is_suspect
    assert state.wall_ns < state.node_ns - CLOCK_STEP_S_MAX * SECOND_NS


async def test_node_time_jumps_only_after_downtime_is_durable() -> None:
    wall = Wall()
    clock = NodeClock(NodeTime(), wall, Tasks(_fail))
    before_ns = clock.now_ns()
    asked, durable = asyncio.Event(), asyncio.Event()
    downtimes: list[tuple[int, int]] = []

    async def add_downtime(start_ns: int, end_ns: int) -> None:
        downtimes.append((start_ns, end_ns))
        asked.set()
        await durable.wait()

    clock.use_log(add_downtime, lambda: downtimes, lambda: 0)
    wall.off_ns = 5 * _YEAR_NS
    accepting = asyncio.ensure_future(clock.accept())
    await asked.wait()
    assert clock.now_ns() < before_ns + _YEAR_NS
    durable.set()
    await accepting
    ((start_ns, end_ns),) = downtimes
    assert before_ns <= start_ns < before_ns + _YEAR_NS
    assert clock.now_ns() >= end_ns >= before_ns + 5 * _YEAR_NS
    assert not clock.state().is_suspect


@pytest.mark.parametrize("off_ns", [0, 5 * _YEAR_NS])
async def test_suspend_counts_as_downtime_not_a_clock_step(off_ns: int) -> None:
    wall = Wall()
    clock = NodeClock(NodeTime(), wall, Tasks(_fail))
    downtimes: list[tuple[int, int]] = []

    async def add_downtime(start_ns: int, end_ns: int) -> None:
        downtimes.append((start_ns, end_ns))

    clock.use_log(add_downtime, lambda: downtimes, lambda: 0)
    wall.off_ns = off_ns
    await clock.tick()
    before_ns = clock.now_ns()
    wall.sleep(_YEAR_NS)
    for _ in range(2):
        await clock.tick()
    ((start_ns, end_ns),) = downtimes
    assert before_ns <= start_ns < end_ns <= clock.now_ns()
    assert before_ns + _YEAR_NS <= end_ns < before_ns + 2 * _YEAR_NS
    # A clock that was suspect before stays so.
    assert clock.state().is_suspect == (off_ns > 0)


async def test_accept_completes_when_the_caller_is_cancelled() -> None:
    wall, tasks = Wall(), Tasks(_fail)
    clock = NodeClock(NodeTime(), wall, tasks)
    recorded: asyncio.Queue[int] = asyncio.Queue()
    durable = asyncio.Event()

    async def add_downtime(_start_ns: int, end_ns: int) -> None:
        recorded.put_nowait(end_ns)
        await durable.wait()

    clock.use_log(add_downtime, list, lambda: 0)
    wall.off_ns = 5 * _YEAR_NS
    request = asyncio.ensure_future(clock.accept())
    end_ns = await recorded.get()
    request.cancel()
    with pytest.raises(asyncio.CancelledError):
        await request
    durable.set()
    while tasks.names:
        await asyncio.sleep(0)
    assert clock.now_ns() >= end_ns


@pytest.mark.parametrize("off_ns", [_YEAR_NS, -_YEAR_NS])
async def test_downtime_from_peer_clock_skew_is_persisted_and_skipped(
    off_ns: int, caplog: pytest.LogCaptureFixture
) -> None:
    clock = NodeClock(NodeTime(), Wall(), Tasks(_fail))
    downtimes: list[tuple[int, int]] = []
    durable = []

    async def add_downtime(_start_ns: int, _end_ns: int) -> None:
        durable.append(downtimes[-1])

    clock.use_log(add_downtime, lambda: downtimes, lambda: 0)
    before_ns = clock.now_ns()
    # The peer's clock is a year ahead or a year behind.
    downtimes.append(
        (before_ns, before_ns + off_ns) if off_ns > 0 else (before_ns + off_ns, before_ns)
    )
    for _ in range(2):
        await clock.tick()
    assert durable == downtimes
    assert (clock.now_ns() >= before_ns + _YEAR_NS) == (off_ns > 0)
    assert [r for r in caplog.records if "compare the clocks of all nodes" in r.getMessage()]


async def test_node_time_catches_up_with_a_peer_that_is_slightly_ahead() -> None:
    clock = NodeClock(NodeTime(), Wall(), Tasks(_fail))

    async def add_downtime(start_ns: int, end_ns: int) -> None:
        raise AssertionError(f"{start_ns} to {end_ns} is running time")

    newest_ns = clock.now_ns() + 20 * SECOND_NS
    clock.use_log(add_downtime, list, lambda: newest_ns)
    await clock.tick()
    assert newest_ns <= clock.now_ns() < newest_ns + 30 * SECOND_NS
    assert clock.report().fault == "behind"


_STEP_NS = 8 * 3_600 * SECOND_NS


class SteppedNode:
    """A node clock with a log in memory."""

    def __init__(self, *, has_ttls: bool = False) -> None:
        self.wall, self.downtimes, self.lags_ns = Wall(), [], []
        self.clock = NodeClock(NodeTime(), self.wall, Tasks(_fail))
        self.clock.use_log(self._add_downtime, lambda: self.downtimes, lambda: 0)
        self.clock.has_ttls, self.clock.save_lag = lambda: has_ttls, self._save_lag

    async def _add_downtime(self, *interval: int) -> None:
        self.downtimes.append(interval)

    async def _save_lag(self, lag_ns: int) -> None:
        self.lags_ns.append(lag_ns)

    async def run(self, off_ns: int, ticks: int) -> None:
        self.wall.off_ns = off_ns
        for _ in range(ticks):
            await self.clock.tick()


async def test_deliveries_follow_a_step_before_node_time_does() -> None:
    node = SteppedNode()
    await node.run(_STEP_NS, 2)
    assert (node.clock.lead_ns(), node.downtimes) == (pytest.approx(-_STEP_NS, rel=1e-4), [])
    await node.run(_STEP_NS, 4)
    ((start_ns, end_ns),) = node.downtimes
    assert end_ns - start_ns == pytest.approx(_STEP_NS, rel=1e-4)
    assert (node.clock.lead_ns(), node.lags_ns[-1], node.clock.state().is_suspect) == (0, 0, False)


async def test_a_clock_that_keeps_jumping_is_reported_and_not_followed() -> None:
    node = SteppedNode()
    for off_ns in (0, _STEP_NS) * 4:
        await node.run(off_ns, 3)
    assert (node.clock.report().fault, node.downtimes) == ("unstable", [])


@pytest.mark.parametrize("off_ns", [_STEP_NS, 0])
async def test_a_restart_does_not_accept_a_step_that_would_end_ttls(off_ns: int) -> None:
    before, after = SteppedNode(has_ttls=True), SteppedNode()
    await before.run(_STEP_NS, 30)
    assert (before.clock.report().fault, before.downtimes) == ("ttls", [])
    (lag_ns,) = before.lags_ns
    after.wall.off_ns, newest_ns = off_ns, before.clock.now_ns()
    after.clock.restore_lag(lag_ns)
    assert newest_ns <= after.clock.begin(newest_ns) < newest_ns + 60 * SECOND_NS
