"""TypeScript's steps beside a Python worker, and with a killed worker. ``steps.test.mjs`` has the rest."""

import uuid
from contextlib import closing
from pathlib import Path

import pytest

from sprawl.tasks import App, ChildFailed, PermanentFailure, current_job
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.polling import TIMEOUT_S, until
from tests.support.programs.child_process import Program
from tests.tasks.workers import running

pytestmark = [JAVASCRIPT, pytest.mark.medium, pytest.mark.usefixtures("compiled_client")]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node.url


@pytest.fixture
def app(url):
    with closing(App(f"shop-{uuid.uuid4().hex[:8]}", urls=url)) as app:
        yield app


def javascript_worker(app, url):
    return Program("node", Path(__file__).with_name("steps_worker.mjs"), app.name, SPRAWL_URL=url)


def test_python_parent_gets_the_results_of_javascript_children(app, url):
    @app.task(queue="node")
    def invert(number: int) -> float:
        raise NotImplementedError

    @app.task
    async def parent() -> list[str]:
        calls = [invert.call(number) for number in (2, 0, 4)]
        outcomes = await current_job().gather("invert", calls, return_failures=True)
        assert isinstance(outcomes[1], ChildFailed)
        return list(map(str, outcomes))

    with javascript_worker(app, url), running(app, queues=["default"]):
        half, infinite, quarter = parent.enqueue().result(TIMEOUT_S)
    assert (half, quarter) == ("0.5", "0.25")
    assert "StepError: cannot return the result to the parent job" in infinite


def test_javascript_parent_gets_the_results_of_python_children(app, url):
    @app.task
    def shout(word: str) -> str:
        if not word:
            raise PermanentFailure("no word")
        return word.upper()

    @app.task(queue="node")
    def announce(words: list[str]) -> list[str]:
        raise NotImplementedError

    with javascript_worker(app, url), running(app, queues=["default"]):
        job = announce.enqueue(["a", "", "b"])
        assert next(job.output()).value == "ready"
        job.signal("end", "!")
        first, failure, *rest = job.result(TIMEOUT_S)
    assert (first, rest) == ("A", ["B", "!"])
    assert failure.startswith("ChildFailed: child 1")
    assert failure.endswith("no word")


def test_python_continues_a_job_that_javascript_has_suspended(app, url):
    @app.task
    def shout(word: str) -> str:
        return word.upper()

    @app.task(queue="node")
    async def announce(words: list[str]) -> list[str]:
        job = current_job()
        outcomes = await job.gather("shout", [shout.call(word) for word in words])
        job.write("ready")
        return [*outcomes, await job.wait_for("end")]

    job = announce.enqueue(["a", "b"])
    with javascript_worker(app, url):
        until(lambda: job.status().state == "delayed")
    with running(app):
        job.signal("end", "!")
        assert job.result(TIMEOUT_S) == ["A", "B", "!"]
    steps = [one.name for one in job.timeline() if one.kind == "step"]
    assert steps == ["shout", "shout#started", "shout#done"]


def test_a_killed_worker_repeats_only_its_unfinished_step(app, url):
    @app.task(queue="node")
    def crash() -> None:
        raise NotImplementedError

    job, started = crash.enqueue(), []
    app.connection.client.subscriptions().edit(app.subscription_of("node"), lease_s=3)
    for last in ("2 in attempt 1", "3 in attempt 2", "3 in attempt 3"):
        with javascript_worker(app, url) as worker:
            assert last in (one.value for one in job.output())
            if last.endswith("3"):
                job.result(TIMEOUT_S)
            started += map(int, worker.lines())
    assert started == [1, 2, 2, 3, 3]
    assert [one.value for one in job.output()][:-1] == [f"{n} in attempt {n}" for n in (1, 2, 3)]
