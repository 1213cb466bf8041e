"""Rows N2 and N5: an unreliable network and a CPU-starved node.

No node exits, so none may be declared dead.
"""

import time
from pathlib import Path
from typing import Final

import pytest

from tests.faults.cluster import Cluster
from tests.faults.faults import Partition, Reset, SlowProcessor
from tests.faults.harness import FORM, per_form
from tests.support.nodes.process import NodeProcess

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS: Final = 20
_REFUSED_S: Final = 2
# Two closed ports get 27 a second at `LINK_CLOSED_PORT_RETRY_S`. With no backoff they would get 53.
_DIALS_A_SECOND_MAX: Final = 36


def dials(node: NodeProcess) -> int:
    """Return the total outgoing connection attempts in the node's namespace."""
    names, figures = (
        line.split()
        for line in Path(f"/proc/{node.pid}/net/snmp").read_text().splitlines()
        if line.startswith("Tcp:")
    )
    return int(figures[names.index("ActiveOpens")])


@pytest.mark.N2
@pytest.mark.needs("resets")
@pytest.mark.parametrize("program", ["transferring", "sprawl"][: per_form(1, 1, 2)])
def test_reset_connections_are_reestablished(cluster: Cluster, program: str) -> None:
    cluster.begin()
    count = per_form(1, 3, 300)
    for _ in range(count):
        # Interval between resets.
        time.sleep(cluster.draw.uniform(0.5, per_form(1, 2, 5)))
        for space in cluster.spaces.values():
            Reset(cluster.history).start(space)
    cluster.wait_for(_ACKS)
    node = cluster.draw.choice(cluster.nodes)
    others = [cluster.spaces[other.name] for other in cluster.others(node)]
    with Partition(cluster.history, "refusal", others).active(cluster.spaces[node.name]):
        before, began_s = dials(node), time.monotonic()
        time.sleep(_REFUSED_S)
        dials_a_second = (dials(node) - before) / (time.monotonic() - began_s)
    assert dials_a_second <= _DIALS_A_SECOND_MAX
    cluster.wait_for(_ACKS)
    cluster.judge("N2", "all connections reset, again and again", count)


@pytest.mark.N5
@pytest.mark.needs("slow-processor")
@pytest.mark.skipif(FORM == "test", reason="a longer form")
@pytest.mark.parametrize("program", ["sprawl"])
def test_a_node_with_a_tenth_of_a_cpu_is_not_declared_dead(cluster: Cluster, program: str) -> None:
    cluster.begin()
    cluster.wait_for(_ACKS)
    seconds = per_form(0, 10, 600)
    slow = SlowProcessor(cluster.history, 0.1)
    with slow.active(cluster.draw.choice(cluster.nodes)):
        # Allow time for a false positive.
        time.sleep(seconds)
    cluster.wait_for(_ACKS)
    assert slow.halts_count > seconds, "it had all that it needed"
    assert cluster.deaths() == []
    title = "one node of three has 10% of a CPU"
    cluster.judge("N5-slow", title, 1, seconds=seconds, false_deaths=0)
