"""Slots return ever later to a node that keeps failing without a restart."""

from unittest.mock import Mock

from sprawl import limits
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.leadership.preferred_leaders import PreferredLeaders
from sprawl.cluster.replication.local_assignments import Assignments


def test_the_wait_doubles_with_each_failover_until_a_restart_or_a_stable_period():
    context = Context("a", is_rejoining=False)
    health, lag = Mock(is_partitioned=lambda _: False), Mock(is_backing_off=lambda _: False)
    preferred = PreferredLeaders(context, Mock(), health, lag, Mock())

    def is_fit(leaders, candidates):
        context.assignments = Assignments(
            "a", storage_nodes=frozenset("abc"), replaceable_leaders=frozenset(leaders)
        )
        health.transfer_candidates = lambda: set(candidates)
        return "b" in preferred.fit_nodes()

    def steps_after_failover(*, restarts=False):
        assert is_fit("abc", "bc")
        assert not is_fit("ac", "c")
        if restarts:
            preferred.node_restarted("b")
        failed_tick = context.ticks
        while not is_fit("ac", "bc"):
            assert preferred.is_backing_off or context.ticks == failed_tick
            context.ticks += limits.REPLICA_STEP_TICKS
        assert not preferred.is_backing_off
        return (context.ticks - failed_tick) // limits.REPLICA_STEP_TICKS

    assert [steps_after_failover() for _ in range(6)] == [1, 2, 4, 8, 8, 8]
    assert steps_after_failover(restarts=True) == 1
    assert [steps_after_failover() for _ in range(2)] == [1, 2]
    context.ticks += 16 * limits.REPLICA_STEP_TICKS
    assert steps_after_failover() == 1
