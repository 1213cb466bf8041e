"""Rows N1, N4 and K2 on five nodes: partitions, crashes, removal and replacement.

Each slot has three replicas. With two nodes down, some slots stall and the rest stay available.
"""

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Final

import httpx
import pytest

from tests.faults.cluster import REFUSES_S, RESUMES_S, Cluster, Cuts, assert_in_time, partitioned
from tests.faults.faults import Kill9, Removal
from tests.faults.harness import FORM, per_form
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import until_settled

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_NAMES: Final = ("one", "two", "three", "four", "five")
_ACKS: Final = 20
_FLAPS: Final = 3
# Ranges from a brief disconnect to one that triggers Raft elections and slot failover.
_HOLD_S: Final = (1, 6)

# Idle timeout of a peer connection.
_NOTICED_S: Final = 4


@pytest.fixture
def program() -> str:
    return "sprawl"


@pytest.fixture
def five(tmp_path: Path, seed: int, program: str) -> Iterator[Cluster]:
    with Cluster(tmp_path, [tmp_path / name for name in _NAMES], seed, program) as cluster:
        # Keep the total load the same as with three nodes.
        cluster.begin(producers=1, readers=2, topics=1, pace_s=0.04)
        yield cluster


def halves(two: Sequence[NodeProcess], three: Sequence[NodeProcess]) -> Cuts:
    """Partition the two groups from each other."""
    return [(node, three) for node in two]


def minority(cluster: Cluster, *, has_coordinator: bool) -> Cuts:
    """Split the nodes into a minority of two and a majority of three that can accept publishes."""
    coordinator, draw = cluster.coordinator(), cluster.draw
    pairs = [
        pair for pair in combinations(cluster.nodes, 2) if (coordinator in pair) == has_coordinator
    ]
    for two in draw.sample(pairs, len(pairs)):
        three = [node for node in cluster.nodes if node not in two]
        if cluster.can_publish(three):
            return halves(two, three)
    raise AssertionError("of every three nodes two hold some slot without the others")


def split(cluster: Cluster, cuts: Cuts) -> None:
    """Check that the majority continues and the minority rejects publishes."""
    with partitioned(cluster, cuts):
        # Each minority node may briefly assume that the other still reaches the majority.
        cluster.time_refusals([node for node, _ in cuts], watched_s=_NOTICED_S)
        cluster.wait_for(_ACKS, cuts[0][1])
        for node, _ in cuts:
            cluster.wait_until_refused(node)


def bridge(cluster: Cluster) -> None:
    """Partition two pairs. The fifth node reaches both, leads Raft and forwards between them."""
    # Nodes that lost their assignments in earlier partitions must be voters again.
    cluster.start_all()
    a, b, c, d, _ = cluster.draw.sample(cluster.nodes, 5)
    with partitioned(cluster, halves([a, b], [c, d])):
        # Allow time to detect the partition. Until then, slots may still have a majority.
        time.sleep(_NOTICED_S)
        cluster.wait_for(_ACKS)


def ring(cluster: Cluster) -> None:
    """Connect each node to only two peers."""
    a, b, c, d, e = cluster.draw.sample(cluster.nodes, 5)
    hold(cluster, [(a, [c, d]), (b, [d, e]), (c, [e])])


def hold(cluster: Cluster, cuts: Cuts) -> None:
    """Hold a partial partition. No node is declared dead, but all may reject publishes.

    A slot leader may be unable to reach the Raft leader.
    """
    with partitioned(cluster, cuts):
        # Duration of the fault.
        time.sleep(cluster.draw.uniform(*_HOLD_S))


def one_way(cluster: Cluster, node: NodeProcess) -> None:
    others = cluster.others(node)
    with partitioned(cluster, [(node, others)], cluster.draw.choice(["mute", "deaf"])):
        cluster.time_refusals([node], is_alone=True)
        cluster.wait_for(_ACKS, others)
        cluster.wait_until_refused(node, is_alone=True)


def flap(cluster: Cluster) -> None:
    cuts = minority(cluster, has_coordinator=True)
    for _ in range(_FLAPS):
        with partitioned(cluster, cuts):
            # Flap the links once a second.
            time.sleep(1)
        time.sleep(1)


_WAYS: Final[dict[str, Callable[[Cluster], None]]] = {
    "two with the coordinator": lambda cluster: split(
        cluster, minority(cluster, has_coordinator=True)
    ),
    "three with the coordinator": lambda cluster: split(
        cluster, minority(cluster, has_coordinator=False)
    ),
    "ring": ring,
    "one_way": lambda cluster: one_way(cluster, cluster.coordinator()),
    "flap": flap,
}


@pytest.mark.N1
def test_five_nodes_survive_every_partition_shape(five: Cluster) -> None:
    count = per_form(1, 1, 20)
    for _ in range(count):
        five.wait_for(_ACKS)
        bridge(five)
        for name in five.draw.sample(list(_WAYS), len(_WAYS)):
            five.wait_for(_ACKS)
            _WAYS[name](five)
    five.wait_for(_ACKS)
    five.judge("N1-five", "five nodes split in six ways", count * (len(_WAYS) + 1))
    assert_in_time(five.refusals_s, REFUSES_S)


@pytest.mark.N1
@pytest.mark.skipif(FORM != "long", reason="make faults")
def test_four_of_five_resume_in_time_after_losing_a_leader(five: Cluster) -> None:
    count = 20
    for _ in range(count):
        five.start_all()
        five.wait_for(_ACKS)
        one_way(five, five.leader())
    five.wait_for(_ACKS)
    five.judge("N1-five-one", "a leader among five nodes is cut off one way", count)
    assert_in_time(five.refusals_s, REFUSES_S)
    assert_in_time(five.pauses_s(), RESUMES_S)


@pytest.mark.K2
@pytest.mark.N4
@pytest.mark.parametrize("program", ["fast-reassign"])
def test_concurrent_crashes_partitions_removal_and_replacement(five: Cluster) -> None:
    """Kill two nodes in turn. Then remove one while a second is killed and a third partitioned."""
    count = per_form(1, 1, 20)
    for number in range(count):
        five.wait_for(_ACKS)
        # Kill the leader, then its successor.
        for _ in range(2):
            Kill9(five.history).start(five.coordinator())
        alive = [node for node in five.nodes if node.is_running()]
        if five.can_publish(alive):
            five.wait_for(_ACKS, alive)
        five.start_all()
        five.wait_for(_ACKS)
        gone, killed, lonely, *others = five.draw.sample(five.nodes, 5)
        with partitioned(five, [(lonely, five.others(lonely))]), ThreadPoolExecutor() as threads:
            removal = threads.submit(Removal(five.history, by=others[0]).start, gone)
            # Randomize the kill to fall before or after the removal commits.
            time.sleep(five.draw.uniform(0, 1))
            Kill9(five.history).start(killed)
            killed.spawn()
            removal.result()
        # A new node joins at the same address.
        shutil.rmtree(gone.directory)
        gone.settings["SPRAWL_NODE_ID"] = f"{gone.name}-{number}"
        gone.settings["SPRAWL_CLUSTER_SEEDS"] = f"{others[0].address}:{others[0].bind_port}"
        five.start_all()
    five.wait_for(_ACKS)
    five.judge("N4-five", "two of five nodes killed; one removed, one killed, one cut off", count)


@pytest.mark.K2
def test_nodes_are_killed_while_slots_move(tmp_path: Path, seed: int) -> None:
    """Kill a node while an offline node's data is backfilled, and a third after both return."""
    count = per_form(1, 2, 20)
    with Cluster(tmp_path, [tmp_path / name for name in _NAMES], seed, "fast-reassign") as five:
        for node in five.nodes:
            node.settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "1"
        five.begin(producers=1, readers=1, topics=2, partitions=4, pace_s=0.04)
        for _ in range(count):
            five.wait_for(_ACKS)
            until_settled(five.nodes)
            away, refilling = five.draw.sample(five.nodes, 2)
            Kill9(five.history).start(away)
            five.wait_until(partial(is_unassigned, away, refilling))
            # Randomize the kill across the whole backfill.
            time.sleep(five.draw.uniform(0, 2))
            Kill9(five.history).start(refilling)
            five.start_all()
            # Randomize the kill across the drops that follow.
            time.sleep(five.draw.uniform(0, 2))
            Kill9(five.history).start(five.draw.choice(five.nodes))
            five.start_all()
        five.wait_for(_ACKS)
        until_settled(five.nodes)
        title = "five nodes killed while slots leave and return"
        five.judge("K2-moves", title, count)


def is_unassigned(node: NodeProcess, asked: NodeProcess) -> bool:
    """Return True if a peer reports that the node has no replica assignments."""
    response = httpx.get(f"{asked.url}/v1/slots", timeout=60)
    return response.is_success and not any(
        node.node_id in row["replicas"] for row in response.json()["slots"]
    )
