"""Run an application's worker in a thread of the test."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def running(app, **options):
    worker = app.worker(**options)
    with ThreadPoolExecutor(1) as thread:
        run = thread.submit(worker.run)
        try:
            yield worker
        finally:
            worker.stop()
            run.result()
