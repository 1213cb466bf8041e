"""Simulated clusters keep their guarantees and expose planted bugs. ``make sim`` runs more."""

import random

from tests.sim.planted import COMMON
from tests.sim.runner import format_failures, run

SEEDS_COUNT = 16
BUG_SEEDS_MAX = 200


def test_guarantees_hold_under_random_faults() -> None:
    report = run(0, SEEDS_COUNT)
    assert not report.failures, format_failures(report)
    assert report.seeds == SEEDS_COUNT
    assert report.pairs and report.dropped
    assert report.deliveries >= report.settled >= 100 * report.subscribed > 0
    assert report.publishes >= 300 * report.seeds
    assert report.virtual_s >= 30 * report.seeds


def test_planted_bug_is_detected() -> None:
    bug = random.choice(COMMON)
    report = run(0, BUG_SEEDS_MAX, bug=bug, failures_max=1)
    assert report.failures, f"{report.seeds} seeds did not find {bug}"


def test_a_follower_resumes_after_a_stale_snapshot_notice() -> None:
    # In this schedule, a repeated disk read fails after the first one has delivered the entries.
    report = run(89, 1)
    assert not report.failures, format_failures(report)
