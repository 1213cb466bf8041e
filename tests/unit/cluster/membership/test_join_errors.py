"""What is said of seeds that are of no help."""

import pytest

from sprawl.cluster.membership.join_errors import PATIENCE_S, Obstacles
from sprawl.limits import LINK_TOLD_S


def test_a_seed_that_starts_a_little_later_is_not_complained_of(
    caplog: pytest.LogCaptureFixture,
) -> None:
    obstacles = Obstacles()
    obstacles.met("a:1", "refused", 10.0)
    obstacles.met("a:1", "refused", 10.0 + PATIENCE_S - 0.1)
    assert caplog.messages == []
    assert str(obstacles) == "seed a:1: refused"
    obstacles.clear()
    assert str(obstacles) == ""


def test_a_seed_that_stays_away_is_one_line_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    obstacles = Obstacles()
    for second in range(int(LINK_TOLD_S + PATIENCE_S)):
        for seed in ("a:1", "b:1"):
            obstacles.met(seed, "refused", float(second))
    line = "has no cluster for this node yet: refused; it is asked again"
    assert caplog.messages == [f"Seed a:1 {line}", f"Seed b:1 {line}"]
    obstacles.met("a:1", "refused", LINK_TOLD_S + PATIENCE_S)
    assert len(caplog.messages) == 3
