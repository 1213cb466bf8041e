"""Sprawl's steps, with the default settings of a task queue."""

import asyncio
import time

import uvloop
from workload import ADDRESS, CALLERS_COUNT, measure

from sprawl.tasks import App, current_job

app = App("bench", urls=ADDRESS)


async def empty(number: int) -> int:
    return number


@app.task
async def workflow(count: int) -> float:
    job, began_s = current_job(), time.perf_counter()
    for number in range(count):
        await job.step("empty", empty, number)
    return time.perf_counter() - began_s


async def call(count: int) -> float:
    return await (await workflow.enqueue_async(count)).result_async(120)


async def main() -> None:
    worker = app.async_worker(concurrency=CALLERS_COUNT)
    running = asyncio.create_task(worker.run())
    await measure(call)
    worker.stop()
    await running


uvloop.run(main())
