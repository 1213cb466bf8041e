"""Row X1: a soak test of successive crashes, pauses and partitions during cloud uploads."""

import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Final, get_args

import pytest

from tests.faults.cluster import Cluster
from tests.faults.faults import Kill9, Partition, Pause, Shape
from tests.faults.harness import FORM
from tests.support.nodes.process import NodeProcess

# The test terminates at any configured length, because every wait has a deadline.
pytestmark = [pytest.mark.fault, pytest.mark.X1, pytest.mark.timeout(0)]

_RUN_S: Final = float(os.environ.get("SPRAWL_FAULTS_S", "1800"))
# Acks required from each node between faults.
_ACKS: Final = 100
# Clients send paced batches to leave the nodes CPU for background work.
_BATCH_COUNT: Final = 50
_PACE_S: Final = 0.1
# Ranges from too short to detect to long enough for every node to detect.
_FAULT_S: Final = (0.2, 8)

_NONE: Final = (
    "lost-write",
    "lost-middle",
    "phantom",
    "duplicate-log",
    "inconsistent-offset",
    "reorder",
)

Strike = Callable[[Cluster, NodeProcess], AbstractContextManager[None]]
"""Applies a fault to a node, and possibly its peers, for the duration of a block."""


def kill(cluster: Cluster, node: NodeProcess) -> AbstractContextManager[None]:
    return Kill9(cluster.history).active(node)


@contextmanager
def kill_all(cluster: Cluster, _: NodeProcess) -> Iterator[None]:
    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(kill(cluster, node))
        yield


def pause(cluster: Cluster, node: NodeProcess) -> AbstractContextManager[None]:
    return Pause(cluster.history).active(node)


def cut(shape: Shape, others_count: int) -> Strike:
    """Partition the node from the given number of peers."""

    def strike(cluster: Cluster, node: NodeProcess) -> AbstractContextManager[None]:
        others = cluster.draw.sample(cluster.others(node), others_count)
        spaces = [cluster.spaces[other.name] for other in others]
        return Partition(cluster.history, shape, spaces).active(cluster.spaces[node.name])

    return strike


_CUTS: Final = [cut(shape, count) for shape in get_args(Shape) for count in (1, 2)]
_STRIKES: Final[list[Strike]] = [kill, kill, kill_all, pause, pause, *_CUTS]


def strikes(draw: random.Random) -> Iterator[Strike]:
    """Yield faults forever, with equal frequency."""
    while True:
        yield from draw.sample(_STRIKES, len(_STRIKES))


@pytest.mark.needs("namespaces", "duckdb")
@pytest.mark.skipif(FORM != "long", reason="make faults")
@pytest.mark.parametrize("program", ["fast-janitor", "transferring-fast-janitor"])
def test_successive_faults_lose_nothing(cluster: Cluster, tmp_path: Path, program: str) -> None:
    cluster.add_bucket(tmp_path / "objects")
    cluster.begin(batch_count=_BATCH_COUNT, pace_s=_PACE_S)
    count, end_s = 0, time.monotonic() + _RUN_S
    for strike in strikes(cluster.draw):
        cluster.wait_for(_ACKS)
        if time.monotonic() > end_s:
            break
        # Choose the leader twice as often as other nodes.
        with strike(cluster, cluster.draw.choice([cluster.coordinator(), *cluster.nodes])):
            # Duration of the fault.
            time.sleep(cluster.draw.uniform(*_FAULT_S))
        cluster.start_all()
        count += 1
    report = cluster.check_history()
    assert report.is_good, report.lines()
    assert cluster.moved_count
    title = "kills, pauses and cuts, one after another, while messages move to the cloud"
    figures = {"times": count, "seconds": round(_RUN_S), "in the bucket": cluster.moved_count}
    cluster.note("X1", title, report, **figures, **{what: report.counts[what] for what in _NONE})
