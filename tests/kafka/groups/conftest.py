"""A shared deployment of one node, and one of three."""

import pytest

from tests.support.kafka.deployment import deploy


@pytest.fixture(
    scope="package",
    params=[1, pytest.param(3, marks=pytest.mark.long)],
    ids=["one-node", "three-nodes"],
)
def nodes_count(request):
    return request.param


@pytest.fixture(scope="package")
def shared_deployment(nodes_count, tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("groups"), nodes_count) as deployment:
        yield deployment


@pytest.fixture
def sprawl(shared_deployment):
    with shared_deployment.clients:
        yield shared_deployment
