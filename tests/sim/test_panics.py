"""A panic in native code fails the run, wherever it is raised."""

import asyncio
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest

from sprawl._native import RemoteReads
from tests.sim.faults import schedule_faults
from tests.sim.loop import Loop
from tests.sim.runner import begin, run_scenario


def _run(place):
    def schedule(world):
        host = next(iter(world.hosts.values()))

        def panic():
            # No slot has this number, so the bounds check fails in every build profile.
            RemoteReads(host.engine).replicas(65_535)

        async def task():
            await asyncio.sleep(0.001)
            panic()

        async def discard_error():
            await asyncio.gather(task(), return_exceptions=True)

        match place:
            case "event":
                world.at(host, 0, panic)
            case "callback":
                Loop(host).call_soon(panic)
            case "task":
                Loop(host).create_task(discard_error())
        schedule_faults(world)

    run_scenario(1, lambda world: world.run(schedule), "abc")


@pytest.fixture(scope="module")
def pool():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=begin) as pool:
        yield pool


@pytest.mark.parametrize("place", ["event", "callback", "task"])
def test_panic_fails_the_run(pool, place):
    with pytest.raises(AssertionError, match="panic in native code: index out of bounds"):
        pool.submit(_run, place).result()
