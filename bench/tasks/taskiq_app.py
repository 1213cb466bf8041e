"""Taskiq's tasks. Of its Redis brokers, only the one with streams has acknowledgements."""

import asyncio

import uvloop
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker
from workload import HAS_RESULTS, PORT, WAIT_S, finish, run_client

URL = f"redis://127.0.0.1:{PORT}"
broker = RedisStreamBroker(URL, max_connection_pool_size=1024)
if HAS_RESULTS:
    broker = broker.with_result_backend(RedisAsyncResultBackend(URL))


@broker.task(task_name="empty")
async def empty(user: int, action: str) -> int:
    return finish(user)


@broker.task(task_name="wait")
async def wait(user: int, action: str) -> int:
    await asyncio.sleep(WAIT_S)
    return finish(user)


async def fill(task: str, count: int) -> None:
    for user in range(count):
        await broker.find_task(task).kiq(user, "resize")


async def call(user: int) -> object:
    job = await empty.kiq(user, "resize")
    # It polls, by default every 200 ms.
    return (await job.wait_result(check_interval=0.001)).return_value


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(broker.startup())
        run_client(lambda *work: runner.run(fill(*work)), lambda user: runner.run(call(user)))
        runner.run(broker.shutdown())
