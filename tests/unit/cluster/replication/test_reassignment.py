"""Joint quorums."""

import pytest

from sprawl.cluster.replication.reassignment import quorum_members


@pytest.mark.parametrize(("replicas", "counting"), [("a", "ad"), ("ab", "ab"), ("abc", "abcd")])
def test_joint_quorum_covers_the_old_and_the_new_majority(replicas: str, counting: str) -> None:
    assert quorum_members(tuple(replicas), "d") == set(counting)
