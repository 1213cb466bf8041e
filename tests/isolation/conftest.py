"""One node, or four on which the node that serves a read follows the partition or lacks it."""

from contextlib import closing

import pytest

from tests.isolation.history import History, Producers
from tests.support.kafka.nodes import KafkaNodes
from tests.support.nodes.sharded import start_sharded


def _run(count, tmp_path_factory):
    folder = tmp_path_factory.mktemp("isolation")
    with closing(KafkaNodes(folder, no_failover=count > 1)) as nodes:
        cluster = [nodes.start("a")] if count == 1 else start_sharded(nodes, count)
        with closing(Producers(cluster)) as producers:
            yield cluster, producers
    for log in folder.glob("*.log"):
        assert "Traceback" not in log.read_text()


@pytest.fixture(scope="package")
def one_node(tmp_path_factory):
    yield from _run(1, tmp_path_factory)


@pytest.fixture(scope="package")
def four_nodes(tmp_path_factory):
    yield from _run(4, tmp_path_factory)


def _histories(request, role):
    cluster, producers = request.getfixturevalue("one_node" if role == "leader" else "four_nodes")
    made = []

    def make(**config):
        made.append(History(cluster, producers, role, **config))
        return made[-1]

    yield make
    for one in made:
        one.abort_open()


@pytest.fixture(params=["leader", pytest.param("remote", marks=pytest.mark.long)])
def make_history(request):
    yield from _histories(request, request.param)


@pytest.fixture
def history(make_history):
    return make_history()


@pytest.fixture(
    params=[
        "leader",
        *(pytest.param(role, marks=pytest.mark.long) for role in ("follower", "remote")),
    ]
)
def history_in_any_role(request):
    for make in _histories(request, request.param):
        yield make()


@pytest.fixture(params=["memory", "disk"])
def tier(request):
    return request.param
