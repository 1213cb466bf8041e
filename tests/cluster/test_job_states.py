"""Listings, counts by state, promotions and late acks on four nodes."""

from contextlib import closing

import pytest

from sprawl._native import slot_of
from tests.support.api import job_states
from tests.support.api.queues import Queue
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("job-states"))) as nodes:
        started = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
        yield started
        for node in started:
            assert "Traceback" not in node.log.read_text()


@pytest.mark.parametrize("scenario", job_states.SCENARIOS)
def test_scenario(cluster, scenario):
    scenario(cluster[1], scenario.__name__)


def test_promotions_survive_a_failover(cluster):
    node, victim = cluster[0], cluster[-1]
    rows, names = slot_rows(victim), (f"failover-{number}" for number in range(1_000))
    name = next(name for name in names if rows[slot_of(name, 0)]["leader"] == victim.name)
    job_states.keep_promotions_across(Queue(node, name), victim.kill)
    victim.spawn()
    until_settled(cluster)
