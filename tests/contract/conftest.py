"""Fixtures that run a node process with free ports and a fresh data directory."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.api.tiers import START, Start
from tests.support.nodes.process import NodeProcess


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("node")
    with NodeProcess(folder / "data", folder / "node.log") as shared:
        shared.start()
        yield shared
        assert shared.stop() == 0, shared.log.read_text()


@pytest.fixture(scope="session")
def http(node: NodeProcess) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=node.url, timeout=60) as client:
        yield client


@pytest.fixture
def own_http(tmp_path: Path) -> Iterator[httpx.Client]:
    """Yield a client for a dedicated node, so that only this test affects its counters."""
    with NodeProcess(tmp_path / "own", tmp_path / "own.log") as node:
        node.start()
        with httpx.Client(base_url=node.url, timeout=60) as client:
            yield client


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts a node with the given settings for this test."""
    nodes: list[NodeProcess] = []

    def begin(**settings: str) -> NodeProcess:
        node = NodeProcess(tmp_path / "data", tmp_path / "log", START | settings)
        nodes.append(node)
        node.start()
        return node

    yield begin
    for node in nodes:
        node.close()
