"""Run Python workers and a publisher: ``python_load.py worker|celery SETTINGS``.

``client.py`` describes the settings, the input and the output. This program runs in the
environment of the system under test, so it imports nothing from ``bench``.
"""

import itertools
import json
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue
from typing import Any

NAME = "jobs"
HANDLED_TIMEOUT_S = 60

type Job = dict[str, Any]
type Backend = tuple[Callable[[Job], object], Any]
"""A function that publishes a job, and a queue of the number and the latency of each handled job."""


def completion_of(job: Job) -> tuple[int, float]:
    return job["number"], (time.monotonic() - job["sent_s"]) * 1e6


@contextmanager
def sprawl_workers(url: str, count: int) -> Iterator[Backend]:
    """Run ``count`` workers, each with its own client."""
    from sprawl.client.sync import Client

    handled: SimpleQueue[tuple[int, float]] = SimpleQueue()
    with Client(url) as publisher:
        publisher.subscriptions().put(NAME, topics=[NAME])
        with ExitStack() as stack:
            for _ in range(count):
                client = stack.enter_context(Client(url))
                worker = client.worker(NAME, lambda job: handled.put(completion_of(job.json())))
                thread = threading.Thread(target=worker.run)
                thread.start()
                stack.callback(thread.join)
                stack.callback(worker.stop)
            yield lambda job: publisher.publish(NAME, json=job), handled
        assert publisher.subscriptions().get(NAME).backlog == 0, "the server has unfinished jobs"


@contextmanager
def celery_worker(url: str, count: int) -> Iterator[Backend]:
    """Run a prefork worker with ``count`` processes, late acks and no result backend."""
    from celery import Celery

    forked = multiprocessing.get_context("fork")
    handled = forked.Queue()
    app = Celery("bench", broker=url.replace("http://", "sprawl://"))
    app.conf.task_acks_late = True

    @app.task(name="job")
    def task(job: Job) -> None:
        handled.put(completion_of(job))

    def run_worker() -> None:
        # Standard output carries the results.
        os.dup2(2, 1)
        app.Worker(concurrency=count, quiet=True, redirect_stdouts=False).start()

    worker = forked.Process(target=run_worker)
    worker.start()
    yield task.delay, handled
    # A signal that coincides with a task's result can stall the pool's shutdown for 30 s.
    time.sleep(0.5)
    worker.terminate()
    worker.join()
    with app.connection() as connection:
        waiting = connection.default_channel.queue_declare(app.conf.task_default_queue)
    assert waiting.message_count == 0, "the server has unfinished jobs"


def measure(backend: Backend, numbers: list[int], rate: int) -> dict[str, float]:
    """Publish at fixed intervals. A publish blocks, so a slow one delays the next."""
    publish, handled = backend
    start_s = time.monotonic()
    for index, number in enumerate(numbers):
        time.sleep(max(0, start_s + index / rate - time.monotonic()))
        publish({"number": number, "sent_s": time.monotonic(), "action": "resize"})
    completions = [handled.get(timeout=HANDLED_TIMEOUT_S) for _ in numbers]
    assert sorted(number for number, _ in completions) == numbers, "a job was handled twice"
    latencies_us = sorted(latency_us for _, latency_us in completions)
    return {
        "jobs": len(numbers),
        "seconds": time.monotonic() - start_s,
        "p50_us": latencies_us[len(numbers) // 2],
        "p99_us": latencies_us[len(numbers) * 99 // 100],
    }


def main(library: str, settings_text: str) -> None:
    settings, numbers = json.loads(settings_text), itertools.count()
    start = {"worker": sprawl_workers, "celery": celery_worker}[library]
    with start(settings["urls"][0], settings["workers"]) as backend:
        print("{}", flush=True)
        for line in sys.stdin:
            count = max(1, round(settings["rate"] * float(line)))
            batch = list(itertools.islice(numbers, count))
            print(json.dumps(measure(backend, batch, settings["rate"])), flush=True)
    assert backend[1].empty(), "a job was handled twice"


if __name__ == "__main__":
    main(*sys.argv[1:])
