"""A node and a database for each test."""

import pytest

from tests.support.kafka.deployment import deploy
from tests.support.programs.postgresql import run_postgresql


@pytest.fixture
def node(tmp_path):
    with deploy(tmp_path / "node", 1) as deployment:
        yield deployment.nodes[0]


@pytest.fixture
def database():
    with run_postgresql() as database:
        yield database
