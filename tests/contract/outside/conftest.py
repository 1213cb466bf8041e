"""Node fixtures: one shared per module, and a factory for dedicated nodes."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.contract.outside.running_node import RunningNode

StartNode = Callable[..., RunningNode]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """Yield a shared node, then check that it is alive and logged no internal error."""
    running = RunningNode(tmp_path_factory.mktemp("node")).start()
    yield running
    alive = running.process.poll() is None
    running.close()
    assert alive, running.log
    assert " ERROR " not in running.log, running.log


@pytest.fixture
def start_node(tmp_path: Path) -> Iterator[StartNode]:
    """Yield a function that starts nodes with custom flags and environment for this test."""
    running: list[RunningNode] = []

    def start(*flags: str, **environment: str) -> RunningNode:
        directory = tmp_path / str(len(running))
        directory.mkdir()
        node = RunningNode(directory, *flags, **environment)
        running.append(node)
        return node.start()

    yield start
    for each in running:
        each.close()
