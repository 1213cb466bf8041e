"""Scripted runs of sharded clusters, for situations that random faults rarely produce."""

from collections import Counter
from collections.abc import Iterable
from itertools import permutations

from sprawl import limits
from sprawl.cluster.control.commands import Decommission, Leave
from sprawl.cluster.placement import placement_of
from sprawl.system.clock import SECOND_NS
from tests.sim import slots
from tests.sim.host import Host
from tests.sim.topology import labels
from tests.sim.world import Message, World, _topics


def _form(world: World, *, late: Iterable[str] = (), **layout: int) -> None:
    """Start all nodes but the ``late`` ones, and wait until every slot is in its place."""
    limits.REPLICA_REPLACE_TICKS = 10_000
    world.labels, world.awaited = labels(world.names, **layout), set(late)
    world.bootstrap()
    world.burst(40)
    _settle(world)


def _settle(world: World) -> None:
    world.heal_all()
    world.check_stable()
    world.check_end()


def _leader(world: World, slot: int) -> Host:
    state = world.oracle.moves.state
    return world.hosts[state.nodes[state.slots[slot][0]]]


def _publish(world: World, topic: str, slot: int, size: int = 0) -> Message:
    """Publish a message that is retried until it is acknowledged."""
    key = f"scripted{len(world.messages)}"
    message = Message(topic, slot, f"<{key}>" + size * ".", key)
    world.messages.append(message)
    world.submit(message)
    return message


def _colocate(world: World) -> tuple[Host, tuple[str, int], tuple[str, int]]:
    """Make a node lead the slots of two topics with different replicas. Return all three."""
    replicas = {topic: {*world.oracle.moves.replicas(topic[1])} for topic in _topics()}
    one, other = next(
        pair
        for pair in permutations(replicas, 2)
        if len(replicas[pair[0]] & replicas[pair[1]]) == 1
    )
    (name,) = replicas[one] & replicas[other]
    world.coordinator().replicator.leadership.move([one[1], other[1]], name)
    world.play(4)
    assert _leader(world, one[1]).name == _leader(world, other[1]).name == name
    return world.hosts[name], one, other


def slot_without_quorum(world: World) -> None:
    """Both followers of a slot stop syncing. Its leader keeps serving its other slots."""
    world.memory_bytes = 64 << 10
    _form(world)
    leader, blocked, healthy = _colocate(world)
    for host in set(world.replicas(blocked[1])) - {leader}:
        host.disk_ns = (25 * SECOND_NS, 25 * SECOND_NS)
    # These use up the leader's budget of uncommitted bytes.
    for _ in range(20):
        _publish(world, *blocked, 400)
    world.play(10)
    message = _publish(world, *healthy, 800)
    assert world.play_until(lambda: message.offset is not None, 5), "a healthy slot is blocked"
    _settle(world)


def deposed_leader(world: World) -> None:
    """A leader loses a slot with pending writes, and cannot reach the successor to learn their fate."""
    _form(world)
    leader, lost, healthy = _colocate(world)
    others = [host.name for host in world.replicas(lost[1]) if host is not leader]
    neutral = min(leader.state.voters - {leader.name, *others})
    world.hosts[leader.state.leader_id].transfer_raft_leadership(neutral)
    world.play(4)
    world.block(way for name in others for way in permutations((leader.name, name)))
    usual_ns, leader.disk_ns = leader.disk_ns, (2 * SECOND_NS, 2 * SECOND_NS)
    _publish(world, *lost)
    world.play(0.01)
    leader.disk_ns = usual_ns
    assert leader.waiting
    # The followers elect a new leader before the old one syncs or notices the partition.
    world.hosts[others[0]].replicator._elections.depose(leader.name)
    assert world.play_until(lambda: not leader.waiting, 12), "the publish blocks later responses"
    message = _publish(world, *healthy)
    assert world.play_until(lambda: message.offset is not None, 15), "a healthy slot is blocked"
    _settle(world)


def late_promotion(world: World) -> None:
    """A learner leaves the placement and drops its slots while its promotion is in flight."""
    learner = world.names[-1]
    _form(world, late=[learner])
    world.arrive(learner)
    assert world.play_until(lambda: len(world.oracle.moves.state.placement) == len(world.names), 10)
    world.proposals_held_until_ns = world.now_ns + 8 * SECOND_NS
    world.play(3)
    world.coordinator().agree(Decommission(learner), lambda _: None)
    world.play(8)
    assert world.disks[learner].former, "the learner dropped nothing"
    _settle(world)


def lagging_replica(world: World) -> None:
    """Slots leave a node while another of their replicas is down and lacks recent messages."""
    _form(world)
    world.crash(world.names[0], has_power=True)
    world.play(8)
    world.burst(40)
    world.play(3)
    for host in world.hosts.values():
        host.disk_ns = (SECOND_NS, SECOND_NS)
    world.coordinator().agree(Decommission(world.names[1]), lambda _: None)
    world.play(15)
    _settle(world)


def election_during_snapshot(world: World) -> None:
    """A leader dies while the only other replica with its last write has dropped the slot."""
    _form(world)
    topic, slot = _topics()[0]
    leader = _leader(world, slot)
    installing, behind = (host for host in world.replicas(slot) if host is not leader)
    world.crash(behind.name, has_power=True)
    world.play(8)
    messages = []
    for _ in range(30):
        messages.append(_publish(world, topic, slot))
        world.play(0.05)
    assert world.play_until(lambda: all(one.offset is not None for one in messages), 10)
    ((_, epoch, _, end, *_),) = installing.log.positions([slot])
    installing.replicator.snapshots.require([(slot, epoch, end)])
    assert world.play_until(lambda: not installing.disk.slots[slot], 10, step_s=0.001)
    for host in (leader, installing):
        world.crash(host.name, has_power=True)
    for host in (installing, behind):
        world.restart(host.name)
    world.play(20)
    _settle(world)


def restart_without_one_host(world: World) -> None:
    """All hosts lose power and one stays off. The others take over its slots."""
    _form(world)
    topic, slot = _topics()[0]
    absent = _leader(world, slot).name
    for name in world.names:
        world.crash(name, has_power=False)
    for name in sorted({*world.names} - {absent}):
        world.restart(name)
    message = _publish(world, topic, slot)
    assert world.play_until(lambda: message.offset is not None, 25), "the slot does not fail over"
    _settle(world)


def stale_metadata(world: World) -> None:
    """A node that missed a topic's creation does not report that the topic is absent."""
    _form(world)
    topic = slots.topics(len(_topics()) + 1)[-1]
    slot = slots.slot_of(topic, 0)
    leader = _leader(world, slot)
    stale = next(host for host in world.hosts.values() if host not in world.replicas(slot))
    assert stale.log.has_metadata(slot)
    world.block(permutations((leader.name, stale.name)))
    world.end(leader.links[stale.name])
    leader.engine.topics.put(topic, {})
    leader.turn()
    world.play(0.1)
    assert stale.engine.topics.get(topic) is None
    request = f"GET /v1/topics/{topic}/messages HTTP/1.1\r\nHost: a\r\n\r\n".encode()
    assert stale.engine.connection(1, True).receive(request, stale.node_ns())[2][0] == leader.name
    assert not stale.log.has_metadata(slot), "the node trusts stale metadata"
    _settle(world)
    assert stale.engine.topics.get(topic) is not None


def shrinking_process_group(world: World) -> None:
    """The first of two processes is decommissioned, and slot 0 is the last to be copied."""
    _form(world, groups=1)
    leaving = world.coordinator()
    (staying,) = set(world.hosts.values()) - {leaving}
    staying.log.set_dropping([0])
    leaving.agree(Decommission(leaving.name), lambda _: None)
    staying.disk_ns = (SECOND_NS, SECOND_NS)
    for _ in range(100):
        led = leaving.replicator.context.assignments.led.keys()
        world.burst(1)
        world.play(0.2)
        assert leaving.replicator.context.assignments.led.keys() <= led, "slots move back"
    assert 0 in led
    staying.log.set_dropping([])
    _settle(world)


def removal_during_decommission(world: World) -> None:
    """A node is removed while another is decommissioned. The latter keeps the third copies."""
    _form(world)
    world.proposals_held_until_ns = world.now_ns + 2 * SECOND_NS
    _, _, leaving, removed = world.names
    for command in (Decommission(leaving), Leave(removed)):
        world.coordinator().agree(command, lambda _: None)
        world.play(0.5)
    stored = world.hosts[leaving].replicator.context.assignments.stored
    world.play(15)
    assert all(len(world.oracle.moves.replicas(slot)) == 3 for slot in stored)


def large_cluster(world: World) -> None:
    """A cluster forms, loses a node, replaces its copies, and gives a new node only its share."""
    joining, moves = world.names[-1], world.oracle.moves
    # Applying each slot table on each node would take most of the time.
    world.batch_ns = SECOND_NS
    _form(world, late=[joining], zones=3)
    assert len(world.storage_nodes()) == len(world.names) - 1

    failed = _leader(world, _topics()[0][1]).name
    limits.REPLICA_REPLACE_TICKS = 10
    world.burst(20)
    world.play(0.002)
    world.gone.add(failed)
    world.crash(failed, has_power=True)
    world.burst(40)
    _settle(world)

    before = [{*moves.replicas(slot)} for slot in range(slots.COUNT)]
    world.arrive(joining)
    for second in range(10):
        world.later(second, world.burst, 4)
    world.play(10)
    _settle(world)
    after = [{*moves.replicas(slot)} for slot in range(slots.COUNT)]
    gained = Counter(name for old, new in zip(before, after, strict=True) for name in new - old)
    assert gained[joining]
    assert gained.total() < 0.05 * 3 * slots.COUNT
    assert all(len({world.labels[name].zone for name in replicas}) == 3 for replicas in after)
    targets = placement_of(moves.state.placement).targets
    preferred = [moves.state.nodes.index(target[0]) for target in targets[1:]]
    # At this size a leader pauses for ten seconds between a promotion and a transfer.
    assert world.play_until(lambda: [one[0] for one in moves.state.slots[1:]] == preferred, 30)
