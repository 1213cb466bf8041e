"""Measure one Celery app on either broker: ``celery_jobs.py enqueue|worker SCHEME PORT``.

The worker has four prefork processes, late acks, the default prefetch and no result backend. Its
``client_cpu_us`` counts only the main process, which communicates with the broker.
"""

import json
import multiprocessing
import os
import signal
import sys
import threading
import time

from celery import Celery
from python_jobs import PAYLOAD, time_calls

WARMUP_COUNT = 300
MEASURED_COUNT = 3_000

app = Celery("bench")
app.conf.task_acks_late = True
forked = multiprocessing.get_context("fork")
finished_count = forked.Value("i", 0)
timestamps = forked.SimpleQueue()


@app.task(name="job")
def job(payload: object) -> None:
    with finished_count.get_lock():
        finished_count.value += 1
        if finished_count.value in (WARMUP_COUNT, WARMUP_COUNT + MEASURED_COUNT):
            timestamps.put(time.monotonic())
        if finished_count.value == WARMUP_COUNT + MEASURED_COUNT:
            # A signal that coincides with this task's result can stall the pool's shutdown for 30 s.
            threading.Timer(0.5, os.kill, (os.getppid(), signal.SIGTERM)).start()


def measure_enqueue() -> dict[str, float]:
    return time_calls(lambda: job.delay(PAYLOAD)).result()


def measure_worker() -> dict[str, float]:
    for _ in range(WARMUP_COUNT + MEASURED_COUNT):
        job.delay(PAYLOAD)
    worker = app.Worker(concurrency=4, quiet=True, redirect_stdouts=False)
    began_cpu_s = time.process_time()
    # The worker announces its shutdown on standard output, which carries the result.
    stdout = os.dup(1)
    os.dup2(2, 1)
    worker.start()
    os.dup2(stdout, 1)
    cpu_us = (time.process_time() - began_cpu_s) / finished_count.value * 1e6
    began_s, ended_s = timestamps.get(), timestamps.get()
    return {"value": MEASURED_COUNT / (ended_s - began_s), "client_cpu_us": cpu_us}


if __name__ == "__main__":
    work, scheme, port = sys.argv[1:]
    app.conf.broker_url = f"{scheme}://127.0.0.1:{port}"
    print(json.dumps({"enqueue": measure_enqueue, "worker": measure_worker}[work]()))
