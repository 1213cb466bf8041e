"""Celery's tasks, with the two settings that repeat the task of a lost worker."""

import time

from celery import Celery
from workload import HAS_RESULTS, PORT, WAIT_S, finish, run_client

URL = f"redis://127.0.0.1:{PORT}"
app = Celery("bench", broker=URL, backend=URL if HAS_RESULTS else None)
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)


@app.task(name="empty")
def empty(user: int, action: str) -> int:
    return finish(user)


@app.task(name="wait")
def wait(user: int, action: str) -> int:
    time.sleep(WAIT_S)
    return finish(user)


def fill(task: str, count: int) -> None:
    for user in range(count):
        app.tasks[task].delay(user, "resize")


if __name__ == "__main__":
    run_client(fill, lambda user: empty.delay(user, "resize").get(timeout=60))
