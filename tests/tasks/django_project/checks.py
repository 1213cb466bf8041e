"""The tests of the backend. ``test_django.py`` runs them in the project, while a worker is running."""

import asyncio
import os
import sys
import unittest
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.tasks import default_task_backend, task, task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.tasks.signals import task_enqueued
from django.test import override_settings
from django.utils import timezone
from shop import tasks, urls

from sprawl.errors import Expired, HandlerFailed
from sprawl.tasks import InvalidArguments, PermanentFailure
from sprawl.tasks.django import SprawlBackend
from tests.support.polling import until
from tests.support.programs.child_process import Program

app = default_task_backend.app
client = app.connection.client


def finish(result):
    until(lambda: result.refresh() or result.is_finished, lambda: result)
    return result


def signals_of(result):
    return Path(f"{result.id}.signals").read_text().splitlines()


def publish(name, payload):
    job_id = os.urandom(8).hex()
    client.publish(
        "shop.default", json=payload, headers={"sprawl-task": name}, idempotency_key=job_id
    )
    return job_id


def wait_for_removal(result):
    def is_removed():
        try:
            client.get(f"/v1/messages/{app.job(result.id).status().id}")
        except Expired:
            return True
        return False

    until(is_removed, interval_s=0.5)


def undeclared():
    pass


class Results(unittest.TestCase):
    def test_task_whose_steps_have_renewed_its_attempts_finishes_once(self):
        result = finish(tasks.in_steps.enqueue())
        assert result.return_value == 3
        states = [line.split()[1] for line in signals_of(result)]
        assert states == ["RUNNING", "RUNNING", "RUNNING", "SUCCESSFUL"]

    def test_result_describes_the_task_also_after_the_queue_has_removed_it(self):
        enqueued = []
        task_enqueued.connect(listener := lambda task_result, **_: enqueued.append(task_result))
        good = tasks.echo.using(priority=7, queue_name="urgent").enqueue(
            (1, 2), b"a", key={"b": None}
        )
        task_enqueued.disconnect(listener)
        assert (enqueued, good.status, good.attempts) == ([good], "READY", 0)
        # An earlier job that still waits in a queue would delay the removal.
        bad = tasks.fail.using(queue_name="urgent").enqueue("no ink")
        for result in good, bad:
            wait_for_removal(finish(result))

        found = tasks.echo.get_result(good.id)
        assert found.return_value == [[[1, 2], "a"], {"key": {"b": None}}]
        assert (found.args, found.kwargs) == ([[1, 2], "a"], {"key": {"b": None}})
        assert (found.task, found.backend, found.errors) == (good.task, "default", [])
        assert found.enqueued_at <= found.started_at == found.last_attempted_at <= found.finished_at
        assert found.attempts == 1
        assert found.worker_ids[0]
        assert signals_of(good) == ["SprawlBackend RUNNING 0", "SprawlBackend SUCCESSFUL 0"]
        with pytest.raises(TaskResultMismatch):
            tasks.fail.get_result(good.id)

        found = tasks.fail.get_result(bad.id)
        (error,) = found.errors
        assert (found.status, found.attempts, found.args) == ("FAILED", 1, ["no ink"])
        assert error.exception_class is tasks.OutOfStock
        assert error.traceback.endswith(", in fail\nOutOfStock: no ink\n")
        assert signals_of(bad) == ["SprawlBackend RUNNING 0", "SprawlBackend FAILED 1"]

    def test_context_has_the_attempt_and_the_earlier_errors(self):
        result = finish(tasks.flaky.enqueue(["a"]))
        assert result.return_value == [result.id, "RUNNING", [["a"]], ["shop.tasks.OutOfStock"] * 2]
        assert (result.attempts, len(result.errors)) == (3, 2)
        assert result.started_at < result.last_attempted_at
        assert [line.split()[1] for line in signals_of(result)] == ["RUNNING"] * 3 + ["SUCCESSFUL"]

    def test_failures_that_are_not_retried(self):
        kinds = {
            "date": TypeError,
            "nan": TypeError,
            "large": TypeError,
            "give up": PermanentFailure,
        }
        for how, kind in kinds.items():
            result = finish(tasks.end.enqueue(how))
            assert (result.status, result.attempts) == ("FAILED", 1)
            assert issubclass(result.errors[0].exception_class, kind)

    def test_retry_after_is_no_attempt(self):
        result = finish(tasks.end.enqueue("postpone"))
        assert (result.return_value, result.attempts, result.errors) == (None, 1, [])

    def test_timeout_and_crash(self):
        assert finish(tasks.time_out.enqueue()).errors[0].exception_class is TimeoutError
        (error,) = finish(tasks.crash.enqueue()).errors
        assert error.exception_class is HandlerFailed
        assert "SIGSEGV" in error.traceback

    def test_running_task_is_cancelled(self):
        result = tasks.wait.using(queue_name="urgent").enqueue()
        until(Path(f"{result.id}.signals").exists)
        result.refresh()
        assert (result.status, result.attempts, result.finished_at) == ("RUNNING", 1, None)
        app.job(result.id).cancel()
        wait_for_removal(result)
        until(lambda: result.refresh() or result.finished_at)
        assert (result.status, result.attempts) == ("FAILED", 1)
        assert "cancelled" in result.errors[0].traceback

    def test_redriven_task_keeps_its_id(self):
        result = finish(tasks.group_name.enqueue(9_000))
        assert "DoesNotExist" in result.errors[0].traceback
        Group.objects.create(id=9_000, name="late")
        client.dead_letters("shop.default").redrive(ids=[result.id])
        until(lambda: result.refresh() or result.status == "SUCCESSFUL", lambda: result)
        assert (result.return_value, result.attempts, len(result.errors)) == ("late", 2, 1)

    def test_large_arguments_are_not_repeated_in_the_result(self):
        result = finish(tasks.of_another_backend.using(backend="default").enqueue(1))
        assert result.return_value == 2
        result = finish(tasks.echo.enqueue("x" * 600_000))
        assert result.return_value == [["x" * 600_000], {}]
        assert tasks.echo.get_result(result.id).args == []

    def test_unknown_ids(self):
        foreign = client.publish("elsewhere", "a", idempotency_key="foreign")
        for result_id in "", "missing", "outbox-0", "../x?y", "x" * 999, 5, "foreign", foreign.id:
            for alias in "default", "outbox":
                with self.subTest(result_id), pytest.raises(TaskResultDoesNotExist):
                    task_backends[alias].get_result(result_id)


class Enqueueing(unittest.TestCase):
    def test_run_after(self):
        due = timezone.now().replace(microsecond=0) + timedelta(hours=1)
        found = tasks.echo.get_result(tasks.echo.using(run_after=due).enqueue(1).id)
        assert (found.status, found.args, found.task.run_after) == ("READY", [1], due)
        waits_until = datetime.fromisoformat(app.job(found.id).status().until)
        assert abs(waits_until - due) < timedelta(seconds=1)
        assert finish(tasks.echo.using(run_after=due - timedelta(days=1)).enqueue()).return_value

    @override_settings(USE_TZ=False)
    def test_naive_times_are_local(self):
        due = timezone.now() + timedelta(hours=1)
        found = tasks.echo.get_result(tasks.echo.using(run_after=due).enqueue().id)
        assert found.task.run_after == due
        assert timedelta(minutes=55) < due - found.enqueued_at < timedelta(minutes=61)

    def test_higher_priorities_are_delivered_first(self):
        priorities = [0, -100, 2, 100, -5, 10, 50]
        for priority in priorities:
            tasks.echo.using(queue_name="idle", priority=priority).enqueue(priority)
        with client.subscription("shop.idle", prefetch=1) as idle:
            jobs = iter(idle)
            delivered = [(job := next(jobs), job.ack())[0].json()["args"][0] for _ in priorities]
        assert delivered == sorted(priorities, reverse=True)

    def test_task_that_only_a_view_imports(self):
        assert finish(urls.beside_a_view.enqueue()).return_value == "found"

    def test_invalid_calls_raise(self):
        with pytest.raises(InvalidArguments, match="missing a required argument: 'items'"):
            tasks.flaky.enqueue()
        with pytest.raises(InvalidArguments, match="JSON"):
            tasks.echo.enqueue(float("inf"))
        with pytest.raises(TypeError, match="Unsupported type"):
            tasks.echo.enqueue(Group())
        with pytest.raises(InvalidTask, match="a worker cannot find"):
            task(undeclared).enqueue()

    def test_message_cannot_name_anything_but_a_task(self):
        names = "shop.never_imported.run", "pathlib.Path", "shop.tasks.wait_until_stopped"
        for job_id in [publish(name, {"args": [], "kwargs": {}}) for name in names]:
            until(lambda job_id=job_id: app.job(job_id).status().state == "delayed")
            with pytest.raises(TaskResultDoesNotExist, match="unknown task"):
                default_task_backend.get_result(job_id)
            app.job(job_id).cancel()
        trap = "\n\nTraceback:\nframe\nshop.never_imported.Error"
        for padding in "", "x" * 900:
            job_id = publish("shop.tasks.echo", {padding + trap: 1})
            (error,) = finish(default_task_backend.get_result(job_id)).errors
            assert error.exception_class is InvalidArguments
            (error,) = finish(tasks.fail.enqueue(padding + trap)).errors
            assert error.exception_class is tasks.OutOfStock
        assert not Path("imported").exists()

    def test_invalid_settings(self):
        for params, text in [
            ({}, 'needs OPTIONS."app"'),
            ({"OPTIONS": {"app": "a.b"}}, "application name 'a.b'"),
            ({"OPTIONS": {"app": "a", "url": ""}}, "unknown option 'url'"),
            ({"OPTIONS": {"app": "a", "outbox": "other"}}, "not in DATABASES"),
            ({"OPTIONS": {"app": "a"}, "QUEUES": []}, "needs QUEUES"),
        ]:
            with pytest.raises(ImproperlyConfigured, match=text):
                SprawlBackend("invalid", params)


class Database(unittest.TestCase):
    def test_async_forms(self):
        async def run():
            group = await Group.objects.acreate(name="async")
            result = await tasks.group_name_async.aenqueue(group.id)
            while not result.is_finished:
                await asyncio.sleep(0.05)
                await result.arefresh()
            return await tasks.group_name_async.aget_result(result.id)

        result = asyncio.run(asyncio.wait_for(run(), 60))
        assert result.return_value == ["async", result.id]

    def test_connection_lasts_as_configured_unless_it_is_broken(self):
        is_persistent = bool(connection.settings_dict["CONN_MAX_AGE"])
        finish(tasks.open_connection.enqueue())
        assert finish(tasks.open_connection.enqueue()).return_value == is_persistent
        if connection.vendor == "postgresql":
            assert finish(tasks.break_connection.enqueue()).status == "FAILED"
            assert finish(tasks.open_connection.enqueue()).return_value is False

    def test_only_committed_jobs_leave_the_outbox(self):
        group_name = tasks.group_name.using(backend="outbox", priority=3)
        with transaction.atomic():
            discarded = [group_name.enqueue(1)]
            discarded[0].refresh()
            transaction.set_rollback(True)
        with transaction.atomic():
            group = Group.objects.create(name="committed")
            kept = group_name.enqueue(group.id)
            with transaction.atomic():
                discarded.append(group_name.enqueue(2))
                transaction.set_rollback(True)
        found = group_name.get_result(kept.id)
        assert (found.status, found.args, found.task) == ("READY", [group.id], group_name)

        with Program(sys.executable, "-m", "sprawl.outbox", "relay"):
            assert finish(kept).return_value == "committed"
        for result in discarded:
            with pytest.raises(TaskResultDoesNotExist):
                result.refresh()
