"""Fixtures that run an application in the test harness, on one node and on four."""

import uuid
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from sprawl.tasks import App
from sprawl.testing import TaskHarness
from tests.support.nodes.cluster import Nodes, close_and_report
from tests.support.polling import TIMEOUT_S, until
from tests.tasks.workers import running


class InMemory:
    def __init__(self, stack):
        self.app = App("shop")
        self._harness = stack.enter_context(TaskHarness(self.app))

    def start_worker(self, **options):
        """Do nothing, because a wait for a result runs the jobs."""

    def run_until(self, condition):
        for _ in range(TIMEOUT_S * 10):
            if condition():
                return
            self._harness.advance(0.1)
        raise AssertionError("the condition was not met")

    def now(self):
        return self._harness.now


class OnNodes:
    def __init__(self, stack, nodes):
        self.app = App(f"shop-{uuid.uuid4().hex[:8]}", urls=[node.url for node in nodes])
        self._stack = stack
        stack.callback(self.app.close)

    def start_worker(self, **options):
        self._stack.enter_context(running(self.app, **options))

    def run_until(self, condition):
        until(condition)

    def now(self):
        return datetime.now(UTC)


@pytest.fixture(scope="module")
def four_nodes(tmp_path_factory):
    from tests.support.nodes.sharded import start_sharded  # Python 3.15 cannot import this.

    folder = tmp_path_factory.mktemp("cluster")
    for nodes in close_and_report(Nodes(folder, no_failover=True), folder):
        yield start_sharded(nodes, 4)


@pytest.fixture(
    params=[
        "harness",
        pytest.param("node", marks=pytest.mark.medium),
        pytest.param("cluster", marks=pytest.mark.long),
    ]
)
def system(request):
    with ExitStack() as stack:
        if request.param == "harness":
            yield InMemory(stack)
        elif request.param == "node":
            yield OnNodes(stack, [request.getfixturevalue("node")])
        else:
            yield OnNodes(stack, request.getfixturevalue("four_nodes"))


@pytest.fixture
def app(system):
    return system.app
