"""The whole-node simulation replays, injects its faults, and reports and shrinks failures."""

import multiprocessing
import re
import shlex
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

from tests.accounting.plan import draw_plan
from tests.simulation.planted import BUGS, plant
from tests.simulation.planted_bugs import steps
from tests.simulation.preload import ROOT
from tests.simulation.scenarios import SCENARIOS
from tests.simulation.shrink import shrink
from tests.support.patching import patch_existing

pytestmark = pytest.mark.timeout(900)

REGRESSIONS = sorted(Path(__file__).with_name("regressions").glob("*.json"))
MEDIUM = {"joiner_with_a_wrong_clock", "restore_after_an_uncommitted_upload"}
PLANT_AND_TEST = """
import os, sys, pytest
from tests.simulation.planted import plant
plant(sys.argv[1])
os.environ.update(SPRAWL_TESTS="all", SPRAWL_TESTS_PART="1/1")
sys.exit(pytest.main(["--assert=plain", "-p", "no:cacheprovider", sys.argv[2]]))
"""


def simulate(output: Path, *arguments: object, status: int = 0) -> str:
    command = [sys.executable, "-m", "tests.simulation", "--output", output, *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout


def traces(printed: str) -> list[str]:
    return re.findall(r"trace (\w{16})", printed)


def first_seed(*, is_cluster: bool, has_bucket: bool) -> int:
    """Return a seed of that kind which follows a seed with one node, the cheapest kind."""
    pairs = pairwise(draw_plan(seed, 2) for seed in range(100))
    plans = (plan for before, plan in pairs if before.node_count == 1)
    wanted = is_cluster, has_bucket
    return next(one.seed for one in plans if (one.node_count > 1, one.has_bucket) == wanted)


@pytest.mark.parametrize(
    "is_cluster", [False, pytest.param(True, marks=pytest.mark.long)], ids=["one_node", "cluster"]
)
def test_a_seed_has_the_same_trace_alone_and_after_another_seed(tmp_path, is_cluster):
    seed = first_seed(is_cluster=is_cluster, has_bucket=True)
    other, in_range = traces(simulate(tmp_path, "--first", seed - 1, "--seeds", 2, "--steps", 12))
    assert traces(simulate(tmp_path, "--seed", seed, "--steps", 12)) == [in_range] != [other]
    assert "POST /v1/topics" in (tmp_path / f"seed-{seed}" / "trace").read_text()


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name in MEDIUM else pytest.mark.long) for name in SCENARIOS],
)
def test_scenario(tmp_path, name):
    assert f"{name}: passed" in simulate(tmp_path, "--scenario", name)


@pytest.mark.parametrize(
    ("first", "count"), [(3, 1), *(pytest.param(n, 16, marks=pytest.mark.long) for n in (1, 17))]
)
def test_every_interface_agrees_with_the_model_of_jobs(tmp_path, first, count):
    printed = simulate(tmp_path, "--jobs", "--keep-going", "--first", first, "--seeds", count)
    assert f"{count} run(s), 0 failed" in printed


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3002, id="a-dead-job-is-cancelled-after-a-restore"),
        pytest.param(3005, id="a-redriven-copy-is-replaced"),
        pytest.param(3026, id="a-running-job-is-purged"),
        pytest.param(3036, id="a-redriven-copy-dies"),
        pytest.param(3102, id="a-seek-ends-a-cancelled-attempt"),
        pytest.param(3104, id="a-seek-ends-a-cancelled-attempt-on-another-node"),
        pytest.param(3114, id="a-job-is-redriven-twice"),
        pytest.param(4064, id="a-wait-begins-during-a-removal"),
        pytest.param(4066, id="a-repeated-job-is-cancelled-by-its-copy"),
        pytest.param(4110, id="a-delayed-job-is-replaced-after-a-restart"),
        pytest.param(5057, id="a-dead-letter-is-read-before-its-copy-is-settled"),
        pytest.param(5065, id="a-copy-fails-during-a-lookup"),
        pytest.param(5125, id="a-job-is-deleted-after-an-sqs-move"),
        pytest.param(6033, id="a-repeated-job-is-replaced-after-its-copy-was-cancelled"),
        pytest.param(6041, id="a-seek-skips-a-moved-job-after-a-failure"),
    ],
)
def test_the_model_of_jobs_holds_in_rare_cases(tmp_path, seed):
    assert "1 run(s), 0 failed" in simulate(tmp_path, "--jobs", "--seed", seed)


@pytest.mark.parametrize(
    ("first", "count"),
    [(1, 1), *(pytest.param(*one, marks=pytest.mark.long) for one in ((2, 15), (72, 1)))],
)
def test_steps_signals_and_output_survive_random_faults(tmp_path, first, count):
    printed = simulate(tmp_path, "--job-steps", "--keep-going", "--first", first, "--seeds", count)
    assert f"{count} run(s), 0 failed" in printed


@pytest.mark.long
@pytest.mark.parametrize("name", steps.BUGS)
def test_the_workload_of_steps_detects_the_planted_bug(tmp_path, name):
    printed = simulate(
        tmp_path, "--job-steps", "--bug", name, "--first", 1, "--seeds", 30, status=1
    )
    assert re.search(steps.BUGS[name].failure, printed), printed


@pytest.mark.long
def test_replication_keeps_its_invariants_under_random_faults(tmp_path):
    printed = simulate(tmp_path, "--replicas", "--keep-going", "--first", 0, "--seeds", 6)
    assert "6 run(s), 0 failed" in printed


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, bug in BUGS.items() if bug.scenario])
def test_a_scenario_detects_the_planted_bug(tmp_path, name):
    printed = simulate(tmp_path, "--bug", name, "--scenario", BUGS[name].scenario, status=1)
    assert re.search(BUGS[name].failure, printed.strip().splitlines()[-1]), printed


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, bug in BUGS.items() if bug.test])
def test_a_unit_test_detects_the_planted_bug(name):
    command = [sys.executable, "-c", PLANT_AND_TEST, name, BUGS[name].test]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert "AssertionError" in done.stdout


def test_patch_of_a_missing_attribute_is_rejected():
    class Target:
        __module__ = "tests"

    with pytest.raises(AttributeError, match=r"Target\.renamed"):
        patch_existing(lambda: setattr(Target, "renamed", 1), {"Target": Target})


def _plant_all():
    for name in BUGS:
        plant(name)


@pytest.mark.medium
def test_every_planted_bug_patches_existing_code():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(_plant_all).result()


@pytest.mark.long
def test_a_failure_prints_a_command_that_replays_and_shrinks_it(tmp_path):
    seeds = "--first", first_seed(is_cluster=False, has_bucket=False), "--seeds", 20, "--steps", 10
    found = simulate(tmp_path, "--bug", "progress-lost", *seeds, status=1)
    arguments = shlex.split(re.search(r"-m tests.simulation (.*)", found)[1])
    replayed = simulate(tmp_path, *arguments, status=1)
    assert traces(replayed)[0] == traces(found)[-1]
    assert int(re.search(r"Shrunk to (\d+) step", replayed)[1]) <= 5
    (plan,) = tmp_path.glob("*/shrunk.json")
    assert "FAILED" in simulate(tmp_path, "--bug", "progress-lost", "--plan", plan, status=1)
    assert "passed" in simulate(tmp_path, "--plan", plan)


@pytest.mark.long
def test_the_kept_failures_stay_fixed(tmp_path):
    printed = simulate(tmp_path, "--keep-going", "--plan", *REGRESSIONS)
    assert f"{len(REGRESSIONS)} run(s), 0 failed" in printed


@pytest.mark.parametrize("needed", [(), (0,), (59,), (3, 4, 40), tuple(range(0, 60, 7))])
def test_shrinking_keeps_exactly_the_steps_that_are_needed(needed):
    assert shrink(range(60), lambda steps: set(needed) <= set(steps)) == needed
