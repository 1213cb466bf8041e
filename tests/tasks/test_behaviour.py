"""The behaviour of tasks, which is the same in the test harness, on one node and on four."""

import asyncio
import enum
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import NoReturn

import pydantic
import pytest

from sprawl.errors import Conflict, HandlerFailed, InvalidRequest, NotFound, Timeout, TooLarge
from sprawl.tasks import InvalidArguments, PermanentFailure, RetryAfter, current_job
from tests.support.polling import TIMEOUT_S, until
from tests.tasks.systems import app, four_nodes, system

__all__ = ["app", "four_nodes", "system"]  # fixtures

HOUR_S = 3600


@pytest.fixture
def seen():
    return []


@pytest.fixture
def note(app, seen):
    @app.task
    def note(value: int | str) -> int | str:
        seen.append(value)
        return value

    return note


class Format(enum.Enum):
    PDF = "pdf"
    HTML = "html"


class Customer(pydantic.BaseModel, strict=True):
    name: str = pydantic.Field(alias="fullName")
    since: datetime


@dataclass
class Report:
    customers: list[Customer]
    format: Format
    total: Decimal
    path: Path
    data: bytes


def failure_of(job):
    with pytest.raises(HandlerFailed) as raised:
        job.result(TIMEOUT_S)
    return raised.value.members["state"], raised.value.members["error_message"]


def outcomes_of(job):
    return [(one.attempt, one.outcome, one.error) for one in job.status().history]


def test_arguments_and_results_keep_their_types(system, app):
    @app.task
    def render(customers: list[Customer], path: Path, *, kind: Format = Format.PDF) -> Report:
        return Report(customers, kind, Decimal("1.10"), path, b"\xff")

    customers = [Customer(fullName="Ada", since=datetime(2020, 1, 2, tzinfo=UTC))]
    job = render.enqueue(customers, Path("/a"))
    assert (job.status().state, job.status().final) == ("waiting", False)
    system.start_worker()
    assert job.result() == render.job(job.id).result() == render(customers, Path("/a"))
    assert app.job(job.id).result()["customers"][0]["fullName"] == "Ada"
    assert render.enqueue(customers, Path("/a"), kind=Format.HTML).result().format is Format.HTML
    status = job.status()
    assert (status.state, status.attempts, status.publisher_id) == ("acknowledged", 1, job.id)


@pytest.mark.parametrize("value", [None, b"\x00\xff", (1, 2), False])
def test_results_that_json_has_no_type_for(system, app, value):
    @app.task
    def constant() -> bytes | tuple[int, int] | bool | None:
        return value

    system.start_worker()
    assert constant.enqueue().result() == value


async def test_plain_and_async_tasks_from_plain_and_async_callers(system, app, note):
    @app.task
    async def double(value: int) -> int:
        await asyncio.sleep(0)
        return value * 2

    system.start_worker()
    for task, expected in (note, 2), (double, 4):
        assert task.enqueue(2).result() == expected
        job = await task.enqueue_async(2)
        assert await job.result_async() == expected
        assert (await job.status_async()).final
        assert not await job.cancel_async()


def test_coroutine_function_behind_a_plain_decorator(system, app):
    async def work():
        await asyncio.sleep(0)
        return current_job().task

    task = app.task(name="hidden")(lambda: work())  # noqa: PLW0108
    system.start_worker()
    assert task.enqueue().result() == "hidden"


def test_wrong_argument_publishes_nothing(system, app, note, seen):
    with pytest.raises(InvalidArguments, match=r"note: .* got `array` - at `\$.value`"):
        note.options(id="wrong").enqueue([1])
    with pytest.raises(InvalidArguments):
        app.enqueue_many(note.call(value) for value in (1, None))
    with pytest.raises(NotFound):
        app.job("wrong").status()
    system.start_worker()
    note.enqueue(2).result()
    assert seen == [2]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"delay_s": -1}, InvalidRequest),
        ({"at": "tomorrow"}, InvalidRequest),
        ({"at": datetime(2030, 1, 1)}, InvalidRequest),  # noqa: DTZ001
        ({"id": "x" * 300}, InvalidRequest),
        ({"id": "a", "debounce_s": 1, "max_delay_s": 0}, InvalidRequest),
        ({"key": "x" * 100_000}, TooLarge),
        ({"key": 7}, TypeError),
    ],
)
def test_invalid_options_are_rejected(note, options, error):
    with pytest.raises(error):
        note.options(**options).enqueue(1)


def test_failed_attempts_are_retried_after_a_delay(system, app, seen):
    @app.task(retry=[0.2])
    def flaky() -> int:
        seen.append(system.now())
        if current_job().attempt < 3:
            raise OSError("busy")
        return current_job().attempt

    job = flaky.enqueue()
    system.start_worker()
    assert job.result() == 3
    assert seen[2] - seen[0] >= timedelta(seconds=0.19)
    failures = [(attempt, "failed", "OSError: busy") for attempt in (1, 2)]
    assert outcomes_of(job) == [*failures, (3, "acknowledged", None)]


def test_last_attempt_makes_a_dead_letter(system, app):
    @app.task(max_attempts=2, retry=[0])
    async def broken() -> NoReturn:
        raise SystemExit("no")

    job = broken.enqueue()
    system.start_worker()
    assert failure_of(job) == ("dead_lettered", "SystemExit: no")
    assert [one[:2] for one in outcomes_of(job)] == [(1, "failed"), (2, "failed"), (2, "dead")]


def test_retry_after_uses_no_attempt(system, app, seen):
    @app.task(max_attempts=1)
    def limited() -> int:
        seen.append(system.now())
        if len(seen) < 3:
            raise RetryAfter(timedelta(seconds=0.1))
        return current_job().attempt

    job = limited.enqueue()
    system.start_worker()
    assert job.result() == 1
    assert seen[2] - seen[0] >= timedelta(seconds=0.19)
    assert outcomes_of(job) == [(1, "acknowledged", None)]


def test_retry_after_and_permanent_failure_in_a_task_group(system, app, seen):
    async def fail(error):
        raise error

    @app.task(retry=[0])
    async def fan_out():
        seen.append(current_job().attempt)
        async with asyncio.TaskGroup() as group:
            group.create_task(fail(RetryAfter(0)))
            group.create_task(fail(RetryAfter(0) if len(seen) == 1 else PermanentFailure("no")))

    system.start_worker()
    assert "PermanentFailure: no" in failure_of(fan_out.enqueue())[1]
    assert seen == [1, 1]


def test_each_task_has_its_own_timeout(system, app):
    @app.task(timeout_s=0.05, max_attempts=1)
    def plain():
        until(lambda: current_job().stop_reason == "timeout")

    @app.task(timeout_s=0.05, max_attempts=1)
    async def coroutine():
        await asyncio.Event().wait()

    @app.task(max_attempts=1)
    def unlimited() -> bool:
        time.sleep(0.1)
        return current_job().is_stopping

    system.start_worker()
    for task in plain, coroutine:
        error = "TimeoutError: the handler did not return within 0.05 s"
        assert failure_of(task.enqueue()) == ("dead_lettered", error)
    assert unlimited.enqueue().result() is False


def test_result_that_cannot_be_stored_does_not_repeat_the_job(system, app, seen):
    @app.task
    def opaque():
        seen.append(1)
        return threading.Lock()

    system.start_worker()
    state, error = failure_of(opaque.enqueue())
    assert (state, seen) == ("acknowledged", [1])
    assert "cannot encode a value of type lock" in error


def test_generator_behind_a_decorator_fails(system, app):
    task = app.task(name="hidden", max_attempts=1)(lambda: (page for page in range(3)))
    system.start_worker()
    error = "TypeError: a task must not return a generator"
    assert failure_of(task.enqueue()) == ("dead_lettered", error)


def test_result_of_the_wrong_type_is_reported(system, app):
    @app.task
    def count() -> int:
        return "three"

    system.start_worker()
    with pytest.raises(TypeError, match="result of task count does not fit its return type"):
        count.enqueue().result()


def test_delays(system, note):
    started = system.now()
    late = note.options(delay_s=HOUR_S).enqueue(1)
    soon = note.options(at=started + timedelta(seconds=0.3)).enqueue(2)
    system.start_worker()
    assert soon.result() == 2
    assert system.now() - started >= timedelta(seconds=0.29)
    with pytest.raises(Timeout):
        late.result(0.05)
    assert late.status().state == "delayed"


def test_id_deduplicates(system, note, seen):
    once = note.options(id="order-17")
    first, second = once.enqueue(1), once.enqueue(1)
    assert first.id == second.id == "order-17"
    assert (first.status().publisher_id, first.status().task) == ("order-17", "note")
    for other in lambda: once.enqueue(2), lambda: once.options(priority=3).enqueue(1):
        with pytest.raises(Conflict, match="the id 'order-17' belongs to a job in shop"):
            other()
    system.start_worker()
    assert first.result() == second.result() == once.enqueue(1).result() == 1
    note.enqueue("last").result()
    assert seen == [1, "last"]


def test_id_belongs_to_one_delay_and_one_tenant(note):
    delayed = note.options(id="a", delay_s=HOUR_S)
    first = delayed.enqueue(1).status().id
    assert delayed.enqueue(1).status().id == first
    for other in delayed.options(key="acme"), delayed.options(delay_s=2 * HOUR_S):
        with pytest.raises(Conflict):
            other.enqueue(1)


def test_debouncing_runs_the_last_call(system, note, seen):
    debounced = note.options(id="doc-7", debounce_s=HOUR_S)
    first = debounced.enqueue(1)
    debounced.enqueue(2)
    with pytest.raises(Conflict):
        note.options(id="doc-7").enqueue(2)
    debounced.options(debounce_s=0.1).enqueue(3)
    system.start_worker()
    assert (first.result(), seen) == (3, [3])
    assert (debounced.options(debounce_s=0).enqueue(4).result(), seen) == (4, [3, 4])


def test_max_delay_limits_debouncing(system, note):
    debounced = note.options(id="doc-7", debounce_s=HOUR_S, max_delay_s=0.2)
    system.start_worker()
    assert debounced.enqueue(1).result() == 1


def test_priorities(system, app, note, seen):
    @app.task(priority=9)
    def cleanup():
        seen.append("cleanup")

    last = cleanup.enqueue()
    note.options(priority=5).enqueue(5)
    note.enqueue(0)
    system.start_worker(max_prefetch=0)
    last.result()
    assert seen == [0, 5, "cleanup"]


def test_tenants_take_turns(system, app, seen):
    @app.task
    def export():
        seen.append(current_job().key)

    jobs = [export.options(key=key).enqueue() for key in ["acme"] * 5 + ["globex"]]
    system.start_worker(max_prefetch=0)
    for job in jobs:
        job.result()
    assert "globex" in seen[:2]


def test_cancelled_job_does_not_run_and_frees_its_id(system, app, note, seen):
    job = note.options(id="a").enqueue(1)
    assert app.job("a").cancel()
    assert job.cancel()
    assert failure_of(job)[0] == "cancelled"
    system.start_worker()
    assert (note.options(id="a").enqueue(2).result(), seen) == (2, [2])


@pytest.mark.parametrize("is_async", [False, True])
def test_running_task_reports_progress_and_notices_cancellation(system, app, seen, is_async):
    def plain():
        job = current_job()
        job.progress({"page": 1})
        seen.append(until(lambda: app.job(job.id).status().progress))
        seen.append(app.job(job.id).cancel().stopping)
        until(lambda: job.is_stopping)
        job.raise_if_stopping()

    async def coroutine():
        job = current_job()
        job.progress({"page": 1})
        while not (progress := (await app.job(job.id).status_async()).progress):
            await asyncio.sleep(0.05)
        seen.extend([progress, True])
        await app.job(job.id).cancel_async()
        await asyncio.Event().wait()

    job = app.task(coroutine if is_async else plain).enqueue()
    system.start_worker()
    assert failure_of(job)[0] == "cancelled"
    assert seen == [{"page": 1}, True]


def test_tasks_enqueue_and_await_other_tasks(system, app):
    @app.task(queue="inner")
    async def leaf() -> str:
        return current_job().task

    @app.task
    def plain() -> list[str]:
        return [leaf.enqueue().result(), current_job().task]

    @app.task
    async def coroutine() -> list[str]:
        child = await plain.enqueue_async()
        return [*await child.result_async(), current_job().task]

    system.start_worker(concurrency=3)
    assert coroutine.enqueue().result() == ["leaf", "plain", "coroutine"]


def test_enqueue_many_keeps_the_order_and_is_safe_to_repeat(system, app, note, seen):
    @app.task(queue="other")
    def identify() -> str:
        return current_job().id

    calls = [note.call(1), identify.call(), note.options(key="acme", delay_s=0.1).call(2)]
    jobs, repeats = app.enqueue_many(calls), app.enqueue_many(calls)
    system.start_worker()
    for handles in jobs, repeats:
        assert [job.result() for job in handles] == [1, jobs[1].id, 2]
    note.enqueue(3).result()
    assert seen == [1, 2, 3]


def test_call_that_is_listed_several_times_runs_as_often_unless_it_has_an_id(
    system, app, note, seen
):
    calls = [note.call(1)] * 3 + [note.options(id="once").call(2)] * 2
    app.enqueue_many(calls)
    jobs = app.enqueue_many(calls)
    system.start_worker()
    assert [note.job(job.id).result() for job in jobs] == [1, 1, 1, 2, 2]
    assert sorted(seen) == [1, 1, 1, 2]


@pytest.mark.parametrize("timeout_s", [None, 0, "1"])
def test_invalid_timeout_of_a_result(note, timeout_s):
    with pytest.raises(InvalidRequest, match="timeout_s must be greater than 0, or math"):
        note.enqueue(1).result(timeout_s)


def test_job_is_found_in_any_queue(system, app, note):
    @app.task(queue="other")
    def other() -> str:
        return "other"

    other.options(id="a").enqueue()
    system.start_worker()
    assert app.job("a").result() == "other"
    note.options(id="a").enqueue(1)
    with pytest.raises(Conflict, match="name its queue"):
        app.job("a").cancel()
    assert app.job("a", queue="default").result() == note.job("a").result() == 1
    with pytest.raises(NotFound):
        app.job("missing").result()


def test_schedule_runs_the_task(system, app, seen):
    @app.task(every_s=1)
    def tick(label: str = "default"):
        seen.append(label)

    system.start_worker()
    system.run_until(lambda: seen)
    assert seen[0] == "default"
