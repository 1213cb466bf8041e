"""No acknowledged message is lost while replicas replace their slots under random faults."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest

from tests.sim.runner import begin, run_scenario


def _count_snapshots(seed: int) -> int:
    from tests.sim import faults

    def schedule(world) -> None:
        world.deletes_entries = True
        faults.schedule_faults(world)
        for _ in range(4):
            world.later(world.rng.uniform(2, faults.FAULTS_S), faults.corrupt_slots, world)

    def scenario(world):
        world.run(schedule)
        return world.snapshots_count

    return run_scenario(seed, scenario)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 80), marks=pytest.mark.long)])
def test_guarantees_hold_during_snapshots(seeds: range) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=begin) as pool:
        assert sum(pool.map(_count_snapshots, seeds)) >= len(seeds)
