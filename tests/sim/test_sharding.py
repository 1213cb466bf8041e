"""Sharded clusters pass the scripted scenarios, and fail them with a planted bug."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.sim import scenarios, slots
from tests.sim.planted_sharding import SCRIPTED_BUGS
from tests.sim.runner import begin, run_scenario

NODES = {
    "slot_without_quorum": "abcdef",
    "deposed_leader": "abcdef",
    "late_promotion": "abcd",
    "lagging_replica": "abcd",
    "election_during_snapshot": "abc",
    "restart_without_one_host": "abc",
    "stale_metadata": "abcde",
    "shrinking_process_group": "ab",
    "removal_during_decommission": "abcd",
}


def _run(scenario, names, bug="", slots_count=slots.COUNT):
    slots.COUNT = slots_count
    begin()
    if bug:
        SCRIPTED_BUGS[bug][0]()
    run_scenario(1, getattr(scenarios, scenario), names)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield lambda *arguments, **options: pool.submit(_run, *arguments, **options).result()


@pytest.mark.long
@pytest.mark.parametrize("scenario", NODES)
def test_scenario_passes(run, scenario):
    run(scenario, NODES[scenario])


@pytest.mark.long
@pytest.mark.parametrize("bug", SCRIPTED_BUGS)
def test_scenario_detects_planted_bug(run, bug):
    _, scenario, failure = SCRIPTED_BUGS[bug]
    with pytest.raises(AssertionError, match=failure):
        run(scenario, NODES[scenario], bug)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_hundred_nodes_form_replace_a_failed_node_and_admit_another(run):
    run("large_cluster", [f"n{at:03}" for at in range(101)], slots_count=256)
