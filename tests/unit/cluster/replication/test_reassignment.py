"""Target replica sets and joint quorums."""

from collections import Counter

import pytest

from sprawl.cluster.replication.reassignment import quorum_members, target_replicas
from sprawl.limits import SLOTS_COUNT


@pytest.mark.parametrize("count", [3, 4])
def test_adding_a_storage_node_moves_few_replicas(count: int) -> None:
    names = tuple(f"node-{number}" for number in range(count + 1))
    for leader in names[:-1]:
        pairs = list(
            zip(target_replicas(names[:-1], leader), target_replicas(names, leader), strict=True)
        )
        moved = sum(len(set(after) - set(before)) for before, after in pairs)
        assert 0.12 < moved / (3 * SLOTS_COUNT) < 0.3
        assert Counter(name for _, after in pairs for name in after)[leader] == SLOTS_COUNT


@pytest.mark.parametrize(("replicas", "counting"), [("a", "ad"), ("ab", "ab"), ("abc", "abcd")])
def test_joint_quorum_covers_the_old_and_the_new_majority(replicas: str, counting: str) -> None:
    assert quorum_members(tuple(replicas), "d") == set(counting)
