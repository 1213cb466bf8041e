"""A Python worker for ``test_task_scenarios.py``. ``task_player.mjs`` does the same in JavaScript."""

import asyncio
import json
import math
import os
import signal
import sys
import threading
import time
from pathlib import Path

from sprawl.tasks import App, PermanentFailure, RetryAfter, current_job

style, config = sys.argv[1], json.loads(sys.argv[2])
app = App(config["app"])


class Broken(Exception):
    pass


@app.task
def other(count: int) -> None:
    pass


def fail(error):
    raise error


ENDINGS = {
    "return": lambda: {"text": "é"},
    "return nothing": lambda: None,
    "return bytes": lambda: b"\x00\xff",
    "return a function": lambda: fail,
    "return a generator": lambda: (one for one in "ab"),
    "return NaN": lambda: {"mean": math.nan},
    "return 2 MiB": lambda: "x" * 2**21,
    "raise": lambda: fail(Broken("no ink")),
    "raise garbage": lambda: fail(Broken("\ud800" + "x" * 5000)),
    "fail permanently": lambda: fail(PermanentFailure("no such order")),
    "retry after 0.2 s": lambda: fail(RetryAfter(0.2)),
    "enqueue wrongly": lambda: other.enqueue("3"),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "wait": lambda: current_job().raise_if_stopping(),
}


def record(suffix, value) -> int:
    """Append a line to a file of the job, and return the number of earlier lines."""
    with Path(config["directory"], f"{current_job().id}.{suffix}").open("a+") as file:
        print(json.dumps(value), file=file)
        file.seek(0)
        return len(file.readlines()) - 1


def begin(runs):
    return runs[record("runs", [current_job().attempt, time.time()])]


def plain_task(runs):
    def run(count: int):
        if (action := begin(runs)) == "hang":
            threading.Event().wait()
        if action.startswith("wait"):
            try:
                while not current_job().is_stopping:
                    time.sleep(0.01)
            finally:
                record("stops", current_job().stop_reason)
        return ENDINGS[action.removeprefix("wait, then ")]()

    return run


def async_task(runs):
    async def run(count: int):
        if (action := begin(runs)) == "hang":
            await asyncio.Event().wait()
        if action.startswith("wait"):
            try:
                while not current_job().is_stopping:
                    await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                if action == "wait":
                    raise
            finally:
                record("stops", current_job().stop_reason)
        return ENDINGS[action.removeprefix("wait, then ")]()

    return run


for name, (options, runs) in config["tasks"].items():
    app.task((plain_task if style == "plain" else async_task)(runs), name=name, **options)
app.worker(concurrency=4, drain_timeout_s=config["drain_timeout_s"]).run()
