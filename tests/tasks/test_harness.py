"""The features of the test harness. ``test_behaviour.py`` compares it with real nodes."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest

from sprawl.errors import HandlerFailed
from sprawl.tasks import App, RetryAfter, current_job
from sprawl.testing import TaskHarness

START = datetime(2030, 3, 30, tzinfo=UTC)


@pytest.fixture
def app():
    return App("shop")


@pytest.fixture
def harness(app):
    with TaskHarness(app, now=START) as harness:
        yield harness
    assert "connection" not in vars(app)


@pytest.fixture
def times():
    return []


@pytest.fixture
def tick(app, harness, times):
    @app.task
    def tick(label: str = ""):
        times.append((harness.now - START).total_seconds())

    return tick


def test_jobs_run_only_when_the_test_says_so(harness, tick, times):
    tick.enqueue("now")
    tick.options(delay_s=60, key="acme").enqueue("later")
    assert [(job.task, job.arguments, job.key, job.state) for job in harness.jobs] == [
        ("tick", {"label": "now"}, None, "waiting"),
        ("tick", {"label": "later"}, "acme", "delayed"),
    ]
    harness.advance(59)
    assert times == [0]
    harness.advance(timedelta(hours=1))
    assert (times, harness.now) == ([0, 60], START + timedelta(seconds=3659))


def test_default_retries_and_the_cause_of_the_failure(app, harness, tick, times):
    @app.task
    def broken():
        tick()
        current_job().progress(len(times))
        raise KeyError("page")

    with pytest.raises(HandlerFailed) as raised:
        broken.enqueue().result(3600)
    assert times == [0, 1, 6, 36, 156, 276, 396, 516, 636, 756]
    (job,) = harness.jobs
    assert isinstance(job.exception, KeyError) and raised.value.__cause__ is job.exception
    assert job.progress == list(range(1, 11))


def test_cron_follows_its_time_zone(app, harness):
    days = []
    app.task(name="daily", cron="0 9 * * *", timezone="Europe/Berlin")(
        lambda: days.append(f"{harness.now:%d %H:%M}")
    )
    harness.advance(timedelta(days=2))
    assert days == ["30 08:00", "31 07:00"]


def test_debouncing_restarts_the_delay_up_to_its_limit(harness, tick, times):
    for _ in range(10):
        tick.options(id="doc", debounce_s=5, max_delay_s=20).enqueue()
        harness.advance(3)
    harness.advance(60)
    assert times == [20, 32]


def test_id_is_free_ten_minutes_after_its_enqueue(harness, tick, times):
    for duration_s in 599, 1, 0:
        tick.options(id="a").enqueue()
        harness.advance(duration_s)
    assert times == [0, 600]


def test_plain_tasks_run_in_the_thread_of_the_test(app, harness):
    assert app.task(threading.get_ident).enqueue().result() == threading.get_ident()


def test_async_tasks_share_one_loop(app, harness):
    @app.task
    async def loop_id() -> int:
        loops.append(asyncio.get_running_loop())
        return id(loops[-1])

    loops = []
    assert loop_id.enqueue().result() == loop_id.enqueue().result()


async def test_async_tasks_run_on_the_loop_of_an_async_test(app, harness):
    done = asyncio.get_running_loop().create_future()

    @app.task
    async def finish():
        done.set_result(asyncio.get_running_loop())

    await finish.enqueue_async()
    await harness.run_async()
    assert done.result() is asyncio.get_running_loop()


def test_endless_retries_fail_the_test(app, harness):
    @app.task
    def endless():
        raise RetryAfter(0)

    endless.enqueue()
    with pytest.raises(RuntimeError, match="task endless is retried forever"):
        harness.run()


def test_interrupt_is_not_retried(app, harness):
    @app.task
    def interrupted():
        raise KeyboardInterrupt

    interrupted.enqueue()
    with pytest.raises(KeyboardInterrupt):
        harness.run()


def test_misuse(app, harness):
    with pytest.raises(RuntimeError, match="already has a harness"), TaskHarness(app):
        pass
    with pytest.raises(ValueError, match="only advance"):
        harness.advance(-1)
