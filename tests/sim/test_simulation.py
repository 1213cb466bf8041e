"""Whole clusters from seeds keep what guarantees.md lists, and a planted defect is found. ``make sim`` runs more of them."""

import random

from tests.sim.planted import COMMON
from tests.sim.runner import run, told

SEEDS_COUNT = 40
BUG_SEEDS_MAX = 200


def test_clusters_keep_their_promises_whatever_befalls_them() -> None:
    report = run(0, SEEDS_COUNT)
    assert not report.failures, told(report)
    assert report.seeds == SEEDS_COUNT
    assert report.pairs
    assert report.deliveries >= report.settled >= 100 * report.subscribed > 0
    assert report.publishes >= 300 * report.seeds
    assert report.virtual_s >= 30 * report.seeds


def test_what_one_leader_lacked_may_come_back_where_its_receipt_says() -> None:
    report = run(790446101, 1)
    assert not report.failures, told(report)


def test_a_planted_defect_is_found() -> None:
    bug = random.choice(COMMON)
    report = run(0, BUG_SEEDS_MAX, bug=bug, failures_max=1)
    assert report.failures, f"{report.seeds} seeds did not find {bug}"
