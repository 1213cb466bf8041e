"""Node time under wall clock drift, steps and restarts."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl._hot.timing import NodeTime
from sprawl.limits import CLOCK_STEP_S_MAX, CLOCK_TRUST_S, DOWNTIME_S_MAX
from sprawl.node.timekeeper import Timekeeper

SECOND = 1_000_000_000
DAY = 86_400 * SECOND
YEAR = 365 * DAY
NOW = 1_800_000_000 * SECOND


@dataclass
class Machine:
    """A node with manual clocks. ``begin`` simulates a process start."""

    wall: int = NOW
    monotonic: int = 5 * SECOND

    def begin(self, newest: int = 0) -> int:
        self.time = NodeTime()
        self.keeper = Timekeeper(self.time)
        return self.keeper.begin(newest, self.monotonic, self.wall)

    def run(self, seconds: int) -> int | None:
        """Tick once per second and return the first jump target, if any."""
        for _ in range(seconds):
            self.wall += SECOND
            self.monotonic += SECOND
            jump = self.keeper.tick(self.monotonic, self.wall)
            if jump is not None:
                return jump
        return None

    @property
    def node(self) -> int:
        return self.time.at(self.monotonic)


def test_small_offset_is_slewed() -> None:
    machine = Machine()
    machine.begin()
    machine.wall += SECOND
    machine.run(1_000)
    assert machine.wall - machine.node == pytest.approx(SECOND // 2, abs=1_000_000)
    machine.run(1_100)
    assert machine.wall == machine.node
    assert not machine.keeper.is_suspect


@pytest.mark.parametrize("step_s", [-CLOCK_STEP_S_MAX, CLOCK_STEP_S_MAX, 5 * 365 * 86_400])
def test_a_step_is_reported_and_not_followed_until_the_clock_is_back(step_s: int) -> None:
    machine = Machine()
    machine.begin()
    machine.wall += step_s * SECOND
    assert machine.run(100) is None
    assert machine.keeper.is_suspect
    assert machine.node == NOW + 100 * SECOND
    machine.wall -= step_s * SECOND
    machine.run(CLOCK_TRUST_S - 1)
    assert machine.keeper.is_suspect, "it must be right for a while"
    machine.run(1)
    assert not machine.keeper.is_suspect


def test_flapping_clock_stays_suspect() -> None:
    machine = Machine()
    machine.begin()
    for number in range(60):
        machine.wall = NOW + (number + (0, 600, 0, -600)[number % 4]) * SECOND
        machine.monotonic += SECOND
        assert machine.keeper.tick(machine.monotonic, machine.wall) is None
        assert machine.keeper.is_suspect == (number > 0)


def test_accepted_clock_that_is_ahead_applies_immediately() -> None:
    machine = Machine()
    machine.begin()
    machine.wall += 5 * YEAR
    machine.run(1)
    to = machine.keeper.accept(machine.monotonic, machine.wall)
    assert to == machine.wall
    machine.monotonic += SECOND
    machine.keeper.jump(machine.monotonic, to)
    assert machine.node == to
    assert not machine.keeper.is_suspect


def test_accepted_clock_that_is_behind_halves_the_speed() -> None:
    machine = Machine()
    machine.begin()
    machine.wall -= 1_000 * SECOND
    machine.run(1)
    assert machine.keeper.accept(machine.monotonic, machine.wall) is None
    machine.run(1_000)
    assert machine.node - machine.wall == pytest.approx(500 * SECOND, abs=SECOND)
    assert not machine.keeper.is_suspect
    machine.run(1_100)
    assert machine.node - machine.wall <= SECOND


def test_a_second_step_back_is_not_accepted_with_the_first() -> None:
    machine = Machine()
    machine.begin()
    machine.wall -= 1_000 * SECOND
    machine.keeper.accept(machine.monotonic, machine.wall)
    machine.run(10)
    machine.wall -= (CLOCK_STEP_S_MAX + 1) * SECOND
    machine.run(1)
    assert machine.keeper.is_suspect


@pytest.mark.parametrize(("down", "node"), [(0, 0), (DAY, DAY), (-60 * SECOND, 0)])
def test_startup_trusts_a_plausible_wall_clock(down: int, node: int) -> None:
    machine = Machine(wall=NOW + down)
    assert machine.begin(NOW) == NOW + node
    machine.run(1)
    assert not machine.keeper.is_suspect


@pytest.mark.parametrize("down_s", [-CLOCK_STEP_S_MAX, DOWNTIME_S_MAX + 1])
def test_startup_with_an_implausible_wall_clock_resumes_from_the_log(down_s: int) -> None:
    machine = Machine(wall=NOW + down_s * SECOND)
    assert machine.begin(NOW) == NOW
    assert machine.run(10) is None
    assert machine.keeper.is_suspect
    assert machine.node == NOW + 10 * SECOND


def test_first_plausible_wall_clock_after_startup_is_adopted() -> None:
    """A machine without a clock battery boots in 1970 and synchronizes later."""
    machine = Machine(wall=0)
    machine.begin(NOW)
    machine.run(30)
    machine.wall = NOW + DAY
    assert machine.run(1) == machine.wall
    machine.keeper.jump(machine.monotonic, machine.wall)
    assert not machine.keeper.is_suspect
    machine.wall += DAY
    assert machine.run(1) is None, "only the first"
    assert machine.keeper.is_suspect


MOVES = st.lists(
    st.tuples(
        st.sampled_from(["run", "step", "accept", "restart"]),
        st.integers(0, 3 * 86_400),
        st.integers(-6 * 365 * 86_400, 6 * 365 * 86_400),
    ),
    max_size=30,
)


@given(moves=MOVES)
def test_node_time_is_monotonic_and_retention_excludes_downtime(
    moves: list[tuple[str, int, int]],
) -> None:
    """Excluding downtime, node time never outruns real time by more than the slew rate."""
    machine = Machine()
    newest = machine.begin()
    downtime, ran = 0, 0
    seen = [(newest, downtime, ran)]

    def jump(to: int | None) -> None:
        nonlocal downtime
        if to is not None:
            downtime += to - machine.node
            machine.keeper.jump(machine.monotonic, to)

    for kind, length_s, step_s in moves:
        if kind == "run":
            machine.monotonic += length_s * SECOND
            machine.wall += length_s * SECOND
            ran += length_s * SECOND
            jump(machine.keeper.tick(machine.monotonic, machine.wall))
        elif kind == "step":
            machine.wall = max(0, machine.wall + step_s * SECOND)
            jump(machine.keeper.tick(machine.monotonic, machine.wall))
        elif kind == "accept":
            jump(machine.keeper.accept(machine.monotonic, machine.wall))
        else:
            newest = machine.node
            # The monotonic clock has an arbitrary origin after a reboot.
            machine.monotonic = length_s * SECOND
            machine.wall = max(0, machine.wall + abs(step_s) * SECOND)
            downtime += machine.begin(newest) - newest
        assert machine.node >= seen[-1][0]
        seen.append((machine.node, downtime, ran))
    for node, downtime_then, ran_then in seen[:-1]:
        counted = machine.node - node - (downtime - downtime_then)
        assert counted <= (ran - ran_then) * 2_001 // 2_000 + 1
