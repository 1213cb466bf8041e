"""DBOS's steps. A caller runs its workflow directly, which is faster than through a queue."""

import os
import time

import uvloop
from dbos import DBOS
from workload import ADDRESS, measure

DBOS(config={"name": "bench", "system_database_url": ADDRESS, "log_level": "WARNING"})


@DBOS.step()
async def empty(number: int) -> int:
    return number


@DBOS.workflow()
async def workflow(count: int) -> float:
    began_s = time.perf_counter()
    for number in range(count):
        await empty(number)
    return time.perf_counter() - began_s


DBOS.launch()
uvloop.run(measure(workflow))
os._exit(0)
