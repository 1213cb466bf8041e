"""Rows N2, N3 and N5: an unreliable network and a CPU-starved node.

No node exits, so none may be declared dead.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.faults.cluster import Cluster
from tests.faults.faults import LostDatagrams, Partition, Reset, SlowProcessor, put_text
from tests.faults.harness import FORM, per_form
from tests.support.nodes.process import NodeProcess

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS: Final = 20
_REFUSED_S: Final = 2
# Two closed ports get 27 a second at `LINK_CLOSED_PORT_RETRY_S`. With no backoff they would get 53.
_DIALS_A_SECOND_MAX: Final = 36
_AGREED_S_MAX: Final = 10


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


@pytest.fixture
def lossy_gossip(tmp_path: Path, seed: int) -> Iterator[Cluster]:
    """Nodes that drop 5% of their gossip. ``loss_of`` returns each node's loss rate file."""
    directories = [tmp_path / name for name in ("one", "two", "three")]
    with Cluster(tmp_path, directories, seed, "lossy-gossip") as cluster:
        for node in cluster.nodes:
            put_text(loss_of(node), "0.05")
            node.settings["GOSSIP_LOSS"] = str(loss_of(node))
            node.settings["GOSSIP_SEED"] = f"{seed} {node.name}"
        yield cluster


def loss_of(node: NodeProcess) -> Path:
    """Return the file that sets the node's datagram loss rate."""
    return node.log.with_suffix(".loss")


@pytest.mark.N3
def test_lossy_gossip_declares_no_node_dead(lossy_gossip: Cluster) -> None:
    cluster = lossy_gossip
    cluster.begin()
    # Allow time for a false positive.
    time.sleep(per_form(2, 3, 600))
    cluster.wait_for(_ACKS)
    assert cluster.deaths() == []
    count, slowest_s = per_form(1, 1, 50), 0.0
    for _ in range(count):
        agreed_s = return_unheard(cluster)
        if agreed_s > _AGREED_S_MAX:
            # Retry once, in case the machine stalled.
            agreed_s = return_unheard(cluster)
        slowest_s = max(slowest_s, agreed_s)
    assert slowest_s <= _AGREED_S_MAX
    cluster.wait_for(_ACKS)
    title = (
        "gossip that takes 100 to 300 ms, a twentieth of it lost; three tenths when a node is back"
    )
    cluster.judge("N3", title, count, false_deaths=0, all_agree_after_s=round(slowest_s, 1))


def return_unheard(cluster: Cluster) -> float:
    """Mute a node until gossip declares it dead, then time how long all take to see it alive."""
    silent = cluster.draw.choice(cluster.nodes)
    others = cluster.others(silent)
    with LostDatagrams(cluster.history, 1).active(loss_of(silent)):
        for other in others:
            cluster.wait_until(lambda: not cluster.is_heard([other], silent.name))  # noqa: B023 # it has run before the next
        assert cluster.believe(others, silent.name, "alive"), "it has links"
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(LostDatagrams(cluster.history, 0.3).active(loss_of(node)))
        began_s = time.monotonic()
        for node in cluster.nodes:
            cluster.wait_until(lambda: cluster.is_heard(cluster.nodes, node.name))  # noqa: B023 # it has run before the next
            cluster.wait_until(lambda: cluster.believe(cluster.nodes, node.name, "alive"))  # noqa: B023
        return time.monotonic() - began_s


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
