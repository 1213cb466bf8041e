"""Commit positions go out at once when traffic is light, and with other messages under load."""

from unittest.mock import Mock

import pytest

from sprawl._native import slot_of
from sprawl.limits import SNAPSHOT_GATHER_TICKS
from sprawl.rpc.channels import Channel
from tests.support.fakes.replication_nodes import NAMES, TOPICS, World

COMMITS = b"\1\5"


@pytest.fixture
def world():
    world = World(1)
    coordinator = world.heal()
    other = next(name for name in NAMES if name != coordinator)
    for _ in range(200):
        if world.nodes[other].leads(TOPICS[0]):
            break
        world.nodes[coordinator].replicator.leadership.move({slot_of(TOPICS[0], 0)}, other)
        world.turn()
    world.heal()
    world.leader, world.follower = other, coordinator
    return world


def is_commit_sent(world):
    sent = world.links[world.leader, world.follower][Channel.ACKS]
    return any(body.startswith(COMMITS) for body in sent)


def commit_one(world):
    """Publish and replicate one message, without a tick."""
    leader = world.nodes[world.leader]
    leader.publish(TOPICS[0], "x")
    for name, other in ((world.leader, world.follower), (world.follower, world.leader)):
        world.nodes[name].take_commit()
        world.nodes[name].sync()
        world.nodes[name].replicator.flush()
        for channel in (Channel.REPLICATION, Channel.ACKS):
            while world.deliver(name, other, channel):
                pass
    leader.replicator.flush()
    assert list(leader.acked())


@pytest.mark.medium
@pytest.mark.parametrize("trigger", ["timer", "tick", "barrier"])
def test_commit_positions_are_deferred_only_under_load(world, trigger):
    replicator = world.nodes[world.leader].replicator
    commit_one(world)
    assert is_commit_sent(world)
    for _ in range(20):
        commit_one(world)
    assert not is_commit_sent(world)
    assert replicator.streams.has_deferred_commits
    if trigger == "tick":
        replicator.tick()
    elif trigger == "barrier":
        replicator.barrier.start(lambda: None)
    replicator.flush(send_commits=trigger == "timer")
    assert is_commit_sent(world)
    assert not replicator.streams.has_deferred_commits


@pytest.mark.medium
def test_a_follower_fetches_again_after_a_stale_snapshot_notice(world):
    """A leader stops streaming when it sends the notice, even if the entries then arrive."""
    commit_one(world)
    world.heal()
    replicator, slot = world.nodes[world.follower].replicator, slot_of(TOPICS[0], 0)
    (position,) = replicator._log.positions([slot])
    replicator.snapshots.sources.required[slot] = position.epoch, position.committed - 1
    replicator._log = log = Mock(wraps=replicator._log)
    for _ in range(SNAPSHOT_GATHER_TICKS + 1):
        replicator.tick()
    log.refetch.assert_called_once_with([slot])
    assert not replicator.snapshots.sources.required
