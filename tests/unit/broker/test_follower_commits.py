"""A follower confirms a commit only if its leader could have committed on its acknowledgement."""

import pytest

from sprawl._native import SlotTable, slot_of
from sprawl.common.model import slot_bits
from sprawl.limits import SLOTS_COUNT
from tests.unit.delivery.shared_log import NAMES, SharedLog

SLOT = slot_of("jobs", 0)
BITS = slot_bits(1 << SLOT)


@pytest.fixture
def log():
    """Three replicas, whose leader ``a`` has one entry that it has neither synced nor sent."""
    log = SharedLog({})
    log.nodes["a"].publish("jobs", "first")
    log.replicate()
    assert log.nodes["a"].engine.replicas.uncommitted_ends(BITS) == []
    log.nodes["a"].publish_batch("jobs", "second")
    return log


def send_entry(log):
    """Sync the entry on the leader, send it to ``b``, and return the leader's ends."""
    leader = log.nodes["a"]
    ends = leader.engine.replicas.uncommitted_ends(BITS)
    leader.turn()
    assert log.nodes["b"].engine.replicas.confirm_commit(ends) == "awaits_leader"
    log.nodes["b"].receive(0, leader.replicas.feed(1, 1 << 20))
    return ends


def test_commit_needs_the_fsyncs_of_leader_and_follower(log):
    leader, follower = log.nodes["a"].engine, log.nodes["b"]
    local_mark, mark = leader.local_mark(), leader.mark()
    assert not leader.replicas.has_synced_as_leader(leader.replicas.uncommitted_ends(BITS))
    assert not leader.has_reached(local_mark)
    ends = send_entry(log)
    assert leader.replicas.has_synced_as_leader(ends)
    assert (leader.has_reached(local_mark), leader.has_reached(mark)) == (True, False)
    assert follower.engine.replicas.can_confirm_commits(BITS)
    assert follower.engine.replicas.confirm_commit(ends) == "awaits_fsync"
    follower.turn()
    assert follower.engine.replicas.confirm_commit(ends) == "committed"


def test_learner_confirms_nothing(log):
    ends, learner = send_entry(log), log.nodes["b"]
    learner.turn()
    learner.engine.set_slots(SlotTable([*NAMES, "d"], [(0, 1, [0, 2, 3], 0b111)] * SLOTS_COUNT, 2))
    assert not learner.engine.replicas.can_confirm_commits(BITS)
    assert learner.engine.replicas.confirm_commit(ends) == "awaits_leader"


def test_joint_quorum_needs_the_leader(log):
    leader = log.nodes["a"]
    leader.replicas.lead([(SLOT, 1)], [(1, True), (2, True), (3, True)], log.now_ns)
    assert leader.engine.replicas.uncommitted_ends(BITS) == []


@pytest.mark.parametrize(("successor", "state"), [("b", "committed"), ("c", "unknown")])
def test_next_leader_decides_after_an_election(log, successor, state):
    ends = send_entry(log)
    log.assign({SLOT: successor})
    log.replicate()
    assert not log.nodes["a"].engine.replicas.has_synced_as_leader(ends)
    assert log.nodes["b"].engine.replicas.confirm_commit(ends) == state
