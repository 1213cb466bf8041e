"""A node and a PostgreSQL server for each file, and an empty outbox for each test."""

import uuid

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.outbox.application import Application
from tests.support.programs.postgresql import run_postgresql


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture(scope="module")
def server():
    with run_postgresql() as server:
        yield server


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgresql"))]
)
def app(request, node, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    if request.param == "postgresql":
        server = request.getfixturevalue("server")
        server.query("DROP TABLE IF EXISTS sprawl_outbox")
        url = server.url
    with Application(url, node.url) as app:
        yield app


@pytest.fixture
def topic():
    return f"jobs-{uuid.uuid4().hex[:8]}"
