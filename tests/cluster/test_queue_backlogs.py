"""Fair delivery, and queues with many blocked, retrying or cancelled jobs, on four nodes."""

import uuid
from contextlib import closing
from itertools import count

import pytest

from sprawl._native import slot_of
from tests.support.api import backlogs
from tests.support.api.calls import ask
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import partition_row, slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("backlogs"))) as nodes:
        started = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
        yield started
        for node in started:
            assert "Traceback" not in node.log.read_text()


@pytest.fixture
def broker(cluster):
    """Use different nodes for the requests, the subscription's owner and the topic's leader."""
    node, owner, _, leader = cluster
    rows, prefix = slot_rows(node), uuid.uuid4().hex

    def name_led_by(member):
        names = (f"{prefix}-{number}" for number in count())
        return next(name for name in names if rows[slot_of(name, 0)]["leader"] == member.name)

    topic, subscription = name_led_by(leader), name_led_by(owner)

    def has_failed_over():
        if partition_row(node, topic)["leader"] in {None, "", leader.name}:
            return False
        return ask(node, f"/v1/subscriptions/{subscription}")["partitions"]

    def crash():
        leader.kill()
        until(has_failed_over, "another node serves the partition")

    yield backlogs.Broker(node, topic, subscription, crash)
    if not leader.is_running():
        leader.spawn()
    until_settled(cluster)


@pytest.mark.parametrize("order", ["key", "none"])
@pytest.mark.parametrize("scenario", backlogs.WITH_EITHER_ORDER)
def test_fair_delivery_with_either_order(broker, scenario, order):
    scenario(broker, order)


@pytest.mark.parametrize("scenario", backlogs.SMALL)
def test_fair_delivery(broker, scenario):
    scenario(broker)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("scenario", backlogs.LARGE)
def test_large_backlog(broker, scenario):
    scenario(broker)
