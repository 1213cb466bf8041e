"""``push.concurrency`` on four nodes."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from sprawl.limits import PUSH_CONCURRENCY_MAX
from tests.support.api import webhooks
from tests.support.api.tiers import publish_lines
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import partition_row, start_sharded, until_settled
from tests.support.polling import until
from tests.support.programs.push_receiver import OK

pytestmark = pytest.mark.long

Cluster = list[NodeProcess]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with closing(Nodes(tmp_path_factory.mktemp("push"))) as nodes:
        started = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false", SPRAWL_PUSH_ALLOW="127.0.0.1")
        yield started
        for node in started:
            assert "Traceback" not in node.log.read_text()


@pytest.mark.parametrize("scenario", webhooks.SCENARIOS)
def test_scenario(cluster: Cluster, scenario: Callable[[NodeProcess, str], None]) -> None:
    scenario(cluster[1], scenario.__name__)


def test_highest_concurrency_is_reached(cluster: Cluster) -> None:
    webhooks.reach_the_concurrency(cluster[1], "highest", PUSH_CONCURRENCY_MAX)


@pytest.mark.parametrize("role", ["owner", "shard"])
def test_concurrency_and_key_order_survive_a_failover(cluster: Cluster, role: str) -> None:
    # A subscription that is named like its topic is owned by the leader of partition 0.
    owner, *leaders = (partition_row(cluster[0], role, at)["leader"] for at in range(8))
    lost = owner if role == "owner" else next(one for one in leaders if one != owner)
    victim = next(one for one in cluster if one.name == lost)
    node = next(one for one in cluster if one is not victim)
    keys = webhooks.keys(120)
    with webhooks.pushed_queue(node, role, 40, lease_s=20) as (queue, receiver):
        for step in "ab":
            publish_lines(node, role, [{"key": key, "payload": step + key} for key in keys])
        webhooks.until_held(receiver, 40)
        victim.kill()
        receiver.respond_to_held(OK)
        webhooks.until_held(receiver, 40)
        receiver.release(OK)
        # The messages that a failed owner had leased wait for their leases to end.
        until(
            lambda: len(set(receiver.texts)) == 2 * len(keys),
            "every message arrives",
            timeout_s=180,
        )
        webhooks.drain(queue, receiver)
        assert receiver.held_max == 40
        for key in keys:
            steps = [text[0] for text in receiver.texts if text[1:] == key]
            assert steps == sorted(steps)
    victim.spawn()
    until_settled(cluster)
