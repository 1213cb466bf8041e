"""The ways in which an attempt of a task can end, in each worker and against a real node.

A scenario in ``task_scenarios.json`` has these members:

| Member | Meaning |
|---|---|
| ``task`` | The task's options, with Python's names |
| ``runs`` | What its function does in each run |
| ``payload``, ``headers`` | Replace those of a valid message |
| ``events`` | What happens from the start of the first run on; see ``Play`` |
| ``own_worker`` | The scenario ends its worker, or sets ``lease_s`` or ``drain_timeout_s`` |
| ``is_new`` | The first worker does not have the task |
| ``attempts``, ``stops`` | The attempt number of each run, and the stop reasons that runs have seen |
| ``pauses_s`` | The least time between consecutive runs |
| ``history`` | A pattern for the attempt, outcome and error of each record |
| ``result`` or ``failure`` | The job's result, or a pattern for the error of waiting for it |
"""

import itertools
import json
import re
import signal
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from sprawl.client.sync import Client
from sprawl.errors import HandlerFailed
from sprawl.tasks import App
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.polling import TIMEOUT_S, until
from tests.support.programs.child_process import Program

HERE = Path(__file__).parent
SCENARIOS = json.loads((HERE / "task_scenarios.json").read_text())
COMMANDS = {
    "plain": [sys.executable, "-m", "tests.clients.task_player", "plain"],
    "async": [sys.executable, "-m", "tests.clients.task_player", "async"],
    "javascript": ["node", HERE / "task_player.mjs"],
}


def task_name(scenario: str) -> str:
    return scenario.replace(" ", "_")


class Workers(ExitStack):
    """The successive workers of a new application."""

    def __init__(self, style, node, directory):
        super().__init__()
        self.style, self.node, self.directory = style, node, directory
        self.app = App(f"app-{uuid.uuid4().hex}", urls=node.url)
        self.callback(self.app.close)
        self.queue = self.app.subscription_of("default")
        broker = self.app.connection
        broker.call(broker.declare(self.queue, broker.async_client.subscriptions()))

    def start(self, names, drain_timeout_s=TIMEOUT_S):
        config = {
            "app": self.app.name,
            "directory": str(self.directory),
            "drain_timeout_s": drain_timeout_s,
            "tasks": {
                task_name(name): [{"retry": [0]} | one.get("task", {}), one.get("runs")]
                for name, one in SCENARIOS.items()
                if name in names
            },
        }
        program = Program(*COMMANDS[self.style], json.dumps(config), SPRAWL_URL=self.node.url)
        self.process = self.enter_context(program).process


class Play:
    """One job of a scenario. Each event is a method."""

    def __init__(self, name, workers, client):
        self.name, self.scenario = name, SCENARIOS[name]
        self.workers, self.client, self.queue = workers, client, workers.queue
        self.id = uuid.uuid4().hex

    def publish(self):
        self.client.publish(
            self.queue,
            self.scenario.get("payload", '{"count": 3}'),
            content_type="application/json",
            headers=self.scenario.get("headers", {"sprawl-task": task_name(self.name)}),
            idempotency_key=self.id,
        )

    def recorded(self, suffix):
        path = self.workers.directory / f"{self.id}.{suffix}"
        return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []

    def status(self):
        return self.client.status(self.id, subscription=self.queue)

    def cancel(self):
        assert self.client.cancel(self.id, subscription=self.queue).stopping

    def promote(self):
        self.client.promote(self.id, subscription=self.queue)

    def terminate(self):
        self.workers.process.terminate()
        assert self.workers.process.wait(TIMEOUT_S) == 0

    def kill(self):
        self.workers.process.kill()

    def restart(self):
        self.workers.start([self.name])

    def restart_after_every_crash(self):
        def is_final():
            if self.workers.process.poll() is not None:
                self.restart()
            return self.status().final

        until(is_final, self.status)

    def await_the_postponement(self):
        status = until(lambda: (found := self.status()).state == "delayed" and found, self.status)
        assert not status.attempts

    def await_the_stored_start(self):
        """Wait for a lease extension. Until then, a node may refund a prefetched job's attempt."""
        first = self.status().until
        until(lambda: self.status().until != first)

    def take_over(self):
        """Pause the worker until another consumer has the job, and finish it there."""
        path = f"/v1/subscriptions/{self.queue}"
        self.await_the_stored_start()
        self.workers.process.send_signal(signal.SIGSTOP)

        def pull():
            return self.client.post(f"{path}:pull", {"wait_s": 1, "lease_s": 60})["messages"]

        (message,) = until(pull, self.status)
        self.workers.process.send_signal(signal.SIGCONT)
        until(lambda: self.recorded("stops"))
        output = {"json": "from the other worker"}
        self.client.post(f"{path}:ack", {"ack_ids": [message["ack_id"]], "outputs": [output]})

    def run(self):
        scenario = self.scenario
        self.publish()
        if scenario.get("events") and not scenario.get("is_new"):
            until(lambda: self.recorded("runs"), "the first run")
        for event in scenario.get("events", []):
            getattr(self, event.replace(" ", "_"))()
        job = self.workers.app.job(self.id)
        if "result" in scenario:
            assert job.result(TIMEOUT_S) == scenario["result"]
        else:
            with pytest.raises(HandlerFailed) as failure:
                job.result(TIMEOUT_S)
            assert re.fullmatch(scenario["failure"], failure.value.detail, re.DOTALL)
        self._check_history()
        self._check_runs()

    def _check_history(self):
        def history():
            records = self.status().history
            return [f"{one.attempt} {one.outcome} {one.error or ''}".strip() for one in records]

        patterns = self.scenario["history"]
        until(lambda: len(history()) >= len(patterns), history)
        for pattern, record in zip(patterns, history(), strict=True):
            assert re.fullmatch(pattern, record, re.DOTALL), history()

    def _check_runs(self):
        stops, runs = self.scenario.get("stops", []), self.recorded("runs")
        until(lambda: len(self.recorded("stops")) >= len(stops), "the end of the function")
        assert self.recorded("stops") == stops
        if "attempts" in self.scenario:
            assert [attempt for attempt, _ in runs] == self.scenario["attempts"]
        pauses_s = [later[1] - earlier[1] for earlier, later in itertools.pairwise(runs)]
        for pause_s, least_s in zip(pauses_s, self.scenario.get("pauses_s", []), strict=False):
            assert pause_s >= least_s - 0.01


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture(scope="module")
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture(
    scope="module", params=["plain", "async", pytest.param("javascript", marks=JAVASCRIPT)]
)
def style(request):
    if request.param == "javascript":
        request.getfixturevalue("compiled_client")
    return request.param


@pytest.fixture(scope="module")
def shared_workers(style, node, tmp_path_factory):
    with Workers(style, node, tmp_path_factory.mktemp("runs")) as workers:
        workers.start(SCENARIOS)
        yield workers


@pytest.mark.parametrize(
    "name", [name for name in SCENARIOS if "own_worker" not in SCENARIOS[name]]
)
def test_attempt_ends_in_a_running_worker(name, shared_workers, client):
    Play(name, shared_workers, client).run()
    assert shared_workers.process.poll() is None


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in SCENARIOS if "own_worker" in SCENARIOS[name]])
def test_attempt_ends_with_its_worker(name, style, node, client, tmp_path):
    scenario = SCENARIOS[name]
    with Workers(style, node, tmp_path) as workers:
        if "lease_s" in scenario:
            client.subscriptions().edit(workers.queue, lease_s=scenario["lease_s"])
        known = [] if scenario.get("is_new") else [name]
        workers.start(known, scenario.get("drain_timeout_s", TIMEOUT_S))
        Play(name, workers, client).run()
