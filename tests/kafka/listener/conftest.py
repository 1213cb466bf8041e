"""Nodes with a Kafka port."""

import uuid

import pytest

from tests.support.kafka.nodes import connect, kafka_node, three_leaders


@pytest.fixture(scope="package")
def node(tmp_path_factory):
    with kafka_node(tmp_path_factory.mktemp("kafka")) as started:
        yield started
        assert "Traceback" not in started.log


@pytest.fixture(scope="package", params=[1, pytest.param(3, marks=pytest.mark.long)])
def bootstrap(request, tmp_path_factory, node):
    """The only node, or one of three."""
    if request.param == 1:
        yield node
    else:
        with three_leaders(tmp_path_factory.mktemp("kafka"), no_failover=True) as nodes:
            yield nodes[-1]


@pytest.fixture
def wire(node):
    with connect(node) as connection:
        yield connection


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def topic(wire, name):
    assert not wire.metadata(name).topics[0].error_code
    return name
