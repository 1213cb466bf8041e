"""The tasks that ``checks.py`` enqueues."""

import math
import os
import signal
import time
from datetime import date
from pathlib import Path

from django.contrib.auth.models import Group
from django.db import connection
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started

from sprawl.tasks import PermanentFailure, RetryAfter, current_job


class OutOfStock(Exception):
    pass


@receiver([task_started, task_finished])
def record_signal(sender, task_result, **_):
    with Path(f"{task_result.id}.signals").open("a") as file:
        print(sender.__name__, task_result.status, len(task_result.errors), file=file)
    raise RuntimeError("a receiver must not fail the task")


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task(backend="immediate")
def of_another_backend(number):
    return number + 1


@task
def fail(text):
    raise OutOfStock(text)


@task(takes_context=True, max_attempts=3)
def flaky(context, items):
    items.append("changed")
    if context.attempt < 3:
        raise OutOfStock(f"attempt {context.attempt}")
    result = context.task_result
    return [
        result.id,
        result.status,
        result.args,
        [one.exception_class_path for one in result.errors],
    ]


@task(max_attempts=3)
def end(how):
    marker = Path(f"{current_job().id}.ran")
    if how == "postpone" and not marker.exists():
        marker.touch()
        raise RetryAfter(0)
    if how == "give up":
        raise PermanentFailure("no such order")
    return {"date": date(2030, 1, 31), "nan": math.nan, "large": "x" * 2**20}.get(how)


@task(max_attempts=2, retry=[0])
async def in_steps():
    job = current_job()
    for number in range(1, 4):
        if job.blocking.step(f"step {number}", lambda: job.attempt) == job.attempt < 3:
            raise OutOfStock(f"after step {number}")
    return job.attempt


@task
def crash():
    os.kill(os.getpid(), signal.SIGSEGV)


def wait_until_stopped():
    while True:
        current_job().raise_if_stopping()
        time.sleep(0.01)


@task
def wait():
    wait_until_stopped()


@task(timeout_s=0.2)
def time_out():
    wait_until_stopped()


@task
def group_name(group_id):
    return Group.objects.get(id=group_id).name


@task
async def group_name_async(group_id):
    return [(await Group.objects.aget(id=group_id)).name, current_job().id]


@task
def open_connection():
    """Return whether an earlier task has left this thread's connection open, and open it."""
    was_open = connection.connection is not None
    Group.objects.count()
    return was_open


@task
def break_connection():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
