"""A slow Raft leader does not cause one election after another."""

import signal
import time
from functools import partial

import pytest

from tests.support.api.calls import ask
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long
STALLS_COUNT = 8
# Longer than the longest regular election timeout.
STALL_S = 1.1


def leader_of(cluster):
    """Return the one of these nodes that all of them follow, or None."""
    names = {ask(node, "/v1/cluster")["leader"] for node in cluster}
    return next((node for node in cluster if names == {node.name}), None)


def test_repeated_stalls_of_the_raft_leader_cause_few_elections(nodes):
    cluster = start_sharded(nodes, 4)
    agreed_leader = partial(leader_of, cluster)
    first_term = ask(until(agreed_leader), "/v1/cluster")["term"]
    for _ in range(STALLS_COUNT):
        leader = until(agreed_leader)
        leader.signal(signal.SIGSTOP)
        time.sleep(STALL_S)
        leader.signal(signal.SIGCONT)
        time.sleep(STALL_S)
    assert ask(until(agreed_leader), "/v1/cluster")["term"] - first_term <= STALLS_COUNT // 2
    until_settled(cluster)
