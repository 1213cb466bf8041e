"""Rows K2 and N1 on seven nodes: all replicate and lead slots, and two are non-voters."""

from pathlib import Path

import pytest

from tests.faults.cluster import REFUSES_S, Cluster, assert_in_time, partitioned
from tests.faults.faults import Kill9
from tests.faults.harness import FORM

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS = 10
_ROUNDS = 2


@pytest.mark.K2
@pytest.mark.N1
@pytest.mark.skipif(FORM != "long", reason="make faults")
def test_each_of_seven_nodes_is_partitioned_and_killed_during_transfers(
    tmp_path: Path, seed: int
) -> None:
    with Cluster(tmp_path, [tmp_path / str(n) for n in range(7)], seed, "transferring") as seven:
        for node in seven.nodes:
            node.settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "1"
        seven.begin(producers=1, readers=1, topics=2, partitions=4, pace_s=0.06)
        for node in seven.nodes * _ROUNDS:
            seven.wait_for(_ACKS)
            others = seven.others(node)
            with partitioned(
                seven, [(node, others)], seven.draw.choice(["silence", "mute", "deaf"])
            ):
                seven.time_refusals([node], is_alone=True)
                seven.wait_for(_ACKS, others)
                seven.wait_until_refused(node, is_alone=True)
            seven.wait_for(_ACKS)
            with Kill9(seven.history).active(node):
                seven.wait_for(_ACKS, others)
            seven.start_all()
        seven.wait_for(_ACKS)
        seven.judge("K2-seven", "each of seven nodes cut off, then killed", 7 * _ROUNDS)
        assert_in_time(seven.refusals_s, REFUSES_S)
