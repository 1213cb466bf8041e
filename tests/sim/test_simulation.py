"""Simulated clusters keep their guarantees and expose planted bugs. ``make sim`` runs more."""

import multiprocessing
import random
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.sim import cover, planted_sharding
from tests.sim.planted import BUGS, COMMON, plant
from tests.sim.runner import find_bug, format_failures, run
from tests.support.patching import patch_existing

SEEDS_COUNT = 16
BUG_SEEDS_MAX = 200


def test_guarantees_hold_under_random_faults() -> None:
    report = run(0, SEEDS_COUNT)
    assert not report.failures, format_failures(report)
    assert report.seeds == SEEDS_COUNT
    assert report.pairs and report.dropped
    assert report.publishes >= 300 * report.seeds
    assert report.virtual_s >= 30 * report.seeds


@pytest.mark.medium
def test_planted_bug_is_detected() -> None:
    bug = random.choice(COMMON)
    assert find_bug(bug, 0, BUG_SEEDS_MAX) is not None, f"{BUG_SEEDS_MAX} seeds did not find {bug}"


def _plant_all() -> None:
    for name in BUGS:
        plant(name)
    for patch, *_ in planted_sharding.SCRIPTED_BUGS.values():
        patch_existing(patch, vars(planted_sharding))


@pytest.mark.medium
def test_every_planted_bug_patches_existing_code() -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(_plant_all).result()


def test_patch_of_a_missing_attribute_is_rejected() -> None:
    class Target:
        __module__ = "tests"

    with pytest.raises(AttributeError, match=r"Target\.renamed"):
        patch_existing(lambda: setattr(Target, "renamed", 1), {"Target": Target})


def test_coverage_lists_only_existing_modules() -> None:
    assert [path for path in cover.measured_files() if not path.exists()] == []
