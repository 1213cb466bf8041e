"""Logging of seeds that cannot be joined."""

import pytest

from sprawl.cluster.membership.joining.join_errors import GRACE_S, JoinErrors
from sprawl.limits import LINK_LOG_THROTTLE_S


def test_seed_that_starts_slightly_late_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    errors = JoinErrors()
    errors.record("a:1", "refused", 10.0)
    errors.record("a:1", "refused", 10.0 + GRACE_S - 0.1)
    assert caplog.messages == []
    assert str(errors) == "seed a:1: refused"
    errors.clear()
    assert str(errors) == ""


def test_failing_seed_is_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    errors = JoinErrors()
    for second in range(int(LINK_LOG_THROTTLE_S + GRACE_S)):
        for seed in ("a:1", "b:1"):
            errors.record(seed, "refused", float(second))
    line = "has no cluster for this node yet: refused; retrying"
    assert caplog.messages == [f"Seed a:1 {line}", f"Seed b:1 {line}"]
    errors.record("a:1", "refused", LINK_LOG_THROTTLE_S + GRACE_S)
    assert len(caplog.messages) == 3
