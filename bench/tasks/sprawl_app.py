"""Sprawl's tasks. ``worker CONCURRENCY`` runs the same queue with ``client.worker`` instead."""

import asyncio
import sys
import time

import uvloop
from workload import PORT, WAIT_S, finish, run_client

from sprawl.client import Client, LeasedMessage
from sprawl.tasks import App

URL = f"127.0.0.1:{PORT}"
app = App("bench", urls=URL)


@app.task
def empty(user: int, action: str) -> int:
    return finish(user)


@app.task
async def empty_async(user: int, action: str) -> int:
    return finish(user)


@app.task
def wait(user: int, action: str) -> int:
    time.sleep(WAIT_S)
    return finish(user)


@app.task
async def wait_async(user: int, action: str) -> int:
    await asyncio.sleep(WAIT_S)
    return finish(user)


def fill(task: str, count: int) -> None:
    app.enqueue_many(app.tasks[task].call(user, "resize") for user in range(count))


def handle(message: LeasedMessage) -> int:
    return finish(message.json()["user"])


async def run_worker(concurrency: int) -> None:
    async with Client(URL) as client:
        name = app.subscription_of("default")
        await client.worker(name, handle, concurrency=concurrency, store_results=True).run()


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        uvloop.run(run_worker(int(sys.argv[2])))
    run_client(fill, lambda user: empty.enqueue(user, "resize").result())
