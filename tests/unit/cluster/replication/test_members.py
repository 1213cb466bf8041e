"""Acknowledged messages survive the removal and replacement of nodes."""

import itertools
from collections import Counter
from collections.abc import Collection
from unittest.mock import Mock

import pytest

from sprawl import limits
from sprawl._native import SlotTable, slot_of
from sprawl.cluster.control import levels
from sprawl.cluster.control.commands import ChangeSlots, Join, Leave, Member, encode_request
from sprawl.limits import SLOTS_COUNT
from sprawl.rpc.channels import Channel
from tests.support.fakes import replication_nodes
from tests.support.fakes.replication_nodes import Node, World

PAYLOAD = "a recognizable payload"


class Changing(World):
    """A ``World`` whose membership changes."""

    stalled: frozenset[str] = frozenset()
    """Nodes with a stalled disk."""

    def learn(self, name: str) -> None:
        state = self._machine.state
        names = [node or f"free place {at}" for at, node in enumerate(state.nodes)]
        table = SlotTable(names, state.slots, state.table_epoch)
        replicator = self.nodes[name].replicator
        replicator.update(
            replicator.context.assignments.index.with_table(table, state.slots),
            self.raft_leader,
            self.dead,
            self.draining,
            stalled=self.stalled,
            placed=state.placement,
        )

    def remove(self, name: str) -> str:
        """Remove a member and return the outcome code."""
        request = encode_request(next(self._count).to_bytes(16), Leave(name))
        return self._machine.apply(request)[1].code

    def replicas(self) -> set[str]:
        """Return the replicas of the topic "one"."""
        return self.replicas_of("one")

    def copies(self) -> Counter[str]:
        """Return the number of slots that each node replicates."""
        state = self._machine.state
        return Counter(state.nodes[at] for entry in state.slots for at in entry[2])

    def led_by(self) -> Counter[str]:
        """Return the number of slots that each node leads."""
        state = self._machine.state
        return Counter(state.nodes[entry[0]] for entry in state.slots if entry[0] is not None)

    def replicas_of(self, topic: str) -> set[str]:
        """Return the replicas of a topic's first partition."""
        state = self._machine.state
        return {state.nodes[at] for at in state.slots[slot_of(topic, 0)][2]}

    def topic_on(self, replicas: str) -> str:
        """Return a topic that has these replicas and is led by the first."""
        topics = (
            name for name in map(str, range(SLOTS_COUNT)) if self.nodes[replicas[0]].leads(name)
        )
        return next(name for name in topics if self.replicas_of(name) == set(replicas))

    def pump(self, names: str, rounds: int, slow: Collection[str] = ()) -> None:
        """Run ``turn`` on these nodes for several rounds."""
        for _ in range(rounds):
            self.turn(names, slow)

    def end(self, name: str) -> None:
        """Disconnect a node permanently and mark it dead."""
        for other in self.nodes:
            self.cut(name, other)
        self.dead.add(name)


@pytest.fixture
def new_world(monkeypatch: pytest.MonkeyPatch) -> Changing:
    """Start with a as sole replica, b and c as candidates, d unused, and no rebalancing delay."""
    monkeypatch.setattr(limits, "REPLICA_STEP_TICKS", 0)
    monkeypatch.setattr(replication_nodes, "NAMES", ("a", "b", "c", "d"))
    return Changing(1)


@pytest.fixture
def world(new_world: Changing) -> Changing:
    """Make a, b and c replicas, with one acknowledged message that b does not have."""
    world = new_world
    world.pump("abc", 40)
    assert world.replicas() == {"a", "b", "c"}
    world.nodes["a"].publish("one", "X")
    world.pump("abc", 10, {"ab"})
    assert ("one", "X") in world.acked
    return world


@pytest.fixture
def wide_world(monkeypatch: pytest.MonkeyPatch) -> Changing:
    """Start five storage nodes with a leading all that it replicates, f unused and no rebalancing delay."""
    monkeypatch.setattr(limits, "REPLICA_STEP_TICKS", 0)
    monkeypatch.setattr(replication_nodes, "NAMES", tuple("abcdef"))
    world = Changing(1)
    world.pump("abc", 15)
    world.admit("d", "e")
    world.pump("abcde", 25)
    assert world.copies().keys() == set("abcde")
    return world


@pytest.mark.long
def test_removed_replica_is_replaced_only_after_catch_up(
    world: Changing,
) -> None:
    world.end("c")
    assert world.remove("c") == "ok"
    world.learn("a")
    world.admit("d")
    world.pump("abd", 10, {"ab", "ad"})
    assert world.replicas() == {"a", "b"}
    world.pump("abd", 40)
    assert world.replicas() == {"a", "b", "d"}
    world.end("a")
    world.raft_leader = "b"
    world.pump("bd", 60)
    (successor,) = (name for name in "bd" if world.nodes[name].serves)
    world.check_kept(successor)


def test_replacement_leaves_no_replica_marked_out_of_sync(world: Changing) -> None:
    world.end("c")
    assert world.remove("c") == "ok"
    world.admit("d")
    world.pump("abd", 15, {"ab"})
    world.pump("abd", 5)
    assert {in_sync for *_, in_sync in world._machine.state.slots} == {0b111}


def test_lagging_follower_cannot_become_the_only_replica(world: Changing) -> None:
    assert world.remove("c") == "ok"
    world.pump("ab", 10, {"ab"})
    assert world.remove("a") == "last_replica"
    world.pump("ab", 40)
    assert world.remove("a") == "ok"
    world.end("a")
    world.raft_leader = "b"
    world.pump("b", 40)
    assert world.nodes["b"].serves
    world.check_kept("b")


def test_leader_can_become_the_only_replica(world: Changing) -> None:
    world.end("b")
    assert world.remove("b") == "ok"
    assert world.remove("c") == "ok"
    world.pump("a", 10)
    assert world.nodes["a"].serves
    world.check_kept("a")


@pytest.mark.long
@pytest.mark.parametrize("is_removed", [True, False])
def test_lost_learner_is_replaced_by_another_node(
    new_world: Changing, monkeypatch: pytest.MonkeyPatch, *, is_removed: bool
) -> None:
    world = new_world
    world.end("c")
    if is_removed:
        assert world.remove("c") == "ok"
    else:
        monkeypatch.setattr(limits, "REPLICA_REPLACE_TICKS", 10)
    world.admit("d")
    world.pump("abd", 40)
    assert world.replicas() == {"a", "b", "d"}


def grow(world: Changing) -> None:
    """Form three storage nodes, then add a fourth."""
    world.pump("abc", 40)
    world.admit("d")
    world.pump("abcd", 40)


@pytest.mark.long
def test_fourth_node_gains_replicas_and_a_dead_node_loses_them(
    new_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLICA_REPLACE_TICKS", 10)
    world = new_world
    grow(world)
    copies = world.copies()
    assert copies.total() == 3 * SLOTS_COUNT
    assert 0.15 < copies["d"] / copies.total() < 0.3
    world.nodes["a"].publish("one", "X")
    world.pump("abcd", 5)
    world.end("b")
    world.pump("acd", 40)
    assert world.copies() == Counter(dict.fromkeys("acd", SLOTS_COUNT))
    # The cluster now tolerates a second failure.
    world.end("a")
    world.raft_leader = "c"
    world.pump("cd", 40)
    (successor,) = (name for name in "cd" if world.nodes[name].serves)
    assert ("one", "X") in world.acked
    world.check_kept(successor)


def test_only_replicas_store_a_message(wide_world: Changing) -> None:
    world, topic = wide_world, wide_world.topic_on("ade")
    world.nodes["a"].publish(topic, PAYLOAD)
    world.pump("abcde", 5)
    assert [name for name in "abcde" if PAYLOAD.encode() in world.nodes[name].disk] == list("ade")


@pytest.mark.long
def test_leadership_moves_only_within_the_replica_set(wide_world: Changing) -> None:
    world, topic = wide_world, wide_world.topic_on("ade")
    (coordinator,) = world.serving()
    for target, leader in ("ba", "dd"):
        world.nodes[coordinator].replicator.leadership.move([slot_of(topic, 0)], target)
        world.pump("abcde", 10)
        assert world.nodes[leader].leads(topic)


@pytest.mark.long
def test_slots_return_to_preferred_leaders_unless_balancing_moved_them(world: Changing) -> None:
    for node in world.nodes.values():
        node.replicator.preferred.is_enabled = True
    world.pump("abc", 15)
    spread = world.led_by()
    assert min(spread[name] for name in "abc") > 1_000
    world.nodes["b"].replicator._elections.depose("b")
    world.pump("abc", 15)
    assert world.led_by() == spread
    world.nodes["a"].replicator.leadership.move(range(1, SLOTS_COUNT), "c")
    world.pump("abc", 20)
    assert world.led_by() == {"a": 1, "c": SLOTS_COUNT - 1}


@pytest.mark.long
def test_learner_is_promoted_only_by_leaders_that_it_follows(world: Changing) -> None:
    world.nodes["a"].replicator.leadership.move(range(1, 2_000), "b")
    world.pump("abc", 20)
    world.admit("d")
    world.pump("abcd", 20, {"bd"})
    assert 0 < world.copies()["d"] < 2_600
    world.pump("abcd", 20)
    assert world.copies()["d"] > 2_700


@pytest.mark.parametrize("slow", [{"ab", "ad"}, {"ab"}])
@pytest.mark.long
def test_removal_during_a_reassignment_loses_no_acked_message(
    world: Changing, slow: set[str]
) -> None:
    world.admit("d")
    world.pump("abcd", 10, slow)
    assert world.remove("c") == "ok"
    world.pump("abd", 10, slow)
    world.end("a")
    world.raft_leader = "b"
    world.pump("bd", 60)
    successors = [name for name in "bd" if world.nodes[name].leads("one")]
    # If d received nothing, no survivor has the message and the slot must stay leaderless.
    assert len(successors) == ("ad" not in slow)
    for successor in successors:
        world.check_kept(successor)


@pytest.mark.long
def test_a_slot_never_has_more_than_three_replicas(new_world: Changing) -> None:
    world = new_world
    world.pump("abc", 40)
    world.admit("d")
    for _ in range(40):
        world.pump("abcd", 1)
        assert {len(entry[2]) for entry in world._machine.state.slots} == {3}
    assert world.copies()["d"] > 0


@pytest.mark.long
def test_node_with_a_full_disk_keeps_its_replicas(
    new_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLICA_REPLACE_TICKS", 10)
    world = new_world
    grow(world)
    before, world.stalled = world.copies(), frozenset("b")
    world.pump("abcd", 40)
    assert world.copies() == before


@pytest.mark.long
def test_candidate_that_loses_its_log_is_not_assigned_on_old_acks(
    world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.admit("d")
    with monkeypatch.context() as waiting:
        # Hold back Raft proposals.
        waiting.setattr(world, "decide", lambda: False)
        world.pump("abcd", 10)
    assert any(isinstance(command, ChangeSlots) for _, command in world.commands)
    for other in "abc":
        world.cut("d", other)
    world.nodes["d"] = Node("d", world)
    world.agree(Join(Member("d", "h", 3, 1, 1, levels.SHARDING)))
    while world.decide():
        pass
    assert world.copies()["d"] == 0
    for other in "abc":
        world.connect("d", other)
    world.admit("d")
    world.pump("abcd", 40)
    assert world.copies()["d"] > 0


@pytest.mark.long
def test_failed_reassignments_back_off(
    new_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, slot = new_world, slot_of("one", 0)
    world.pump("abc", 40)
    coordinator = world.nodes["a"].replicator
    log = coordinator._log
    unlucky = Mock(wraps=log)
    unlucky.is_peer_behind = lambda peer, slots: slot in slots or log.is_peer_behind(peer, slots)
    monkeypatch.setattr(coordinator._transfers, "_log", unlucky)
    monkeypatch.setattr(limits, "REPLICA_STEP_TICKS", 5)
    monkeypatch.setattr(limits, "REPLICA_CATCH_UP_TICKS", 5)
    world.end("c")
    assert world.remove("c") == "ok"
    world.admit("d")
    world.pump("abd", 60)
    assert world.copies()["d"] == SLOTS_COUNT - 1
    epoch = world._machine.state.slots[slot][1]
    world.pump("abd", 120)
    assert 0 < world._machine.state.slots[slot][1] - epoch < 4
    unlucky.is_peer_behind = log.is_peer_behind
    world.pump("abd", 200)
    assert world.copies()["d"] == SLOTS_COUNT


@pytest.mark.long
def test_incoming_replica_joins_the_quorum_before_it_is_assigned(
    world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator = world.nodes["a"].replicator
    world.admit("d")
    with monkeypatch.context() as waiting:
        # Hold back Raft proposals.
        waiting.setattr(world, "decide", lambda: False)
        world.pump("abcd", 10)
        assert coordinator._transfers._current is not None
        plans = coordinator._transfers._current.plans["d"]
        topic = next(topic for topic in replication_nodes.TOPICS if slot_of(topic, 0) in plans)
        (goes,) = {"b", "c"}.difference(plans[slot_of(topic, 0)].replicas)
        (stays,) = {"b", "c"} - {goes}
        world.nodes["a"].publish(topic, "Y")
        world.pump("abcd", 10, {"ad", "a" + stays})
        assert (topic, "Y") not in world.acked
    world.pump("abcd", 20)
    assert (topic, "Y") in world.acked


@pytest.mark.long
def test_slots_without_a_quorum_do_not_block_a_second_failover(
    wide_world: Changing,
) -> None:
    world, coordinator = wide_world, wide_world.nodes["a"].replicator
    for first, name in ((1_000, "b"), (2_000, "c")):
        coordinator.leadership.move(range(first, first + 1_000), name)
        world.pump("abcde", 6)
    for name, other in itertools.product("bc", "abcdef"):
        world.cut(name, other)
    # Both nodes are down, but one is detected first.
    world.dead.add("b")
    world.pump("ade", 5)
    state = world._machine.state
    assert any(leader is None for leader, *_ in state.slots)
    world.dead.add("c")
    world.pump("ade", 10)
    lost = {state.nodes.index(name) for name in "bc"}
    led = [entry for entry in state.slots if len(lost.intersection(entry[2])) < 2]
    assert led
    assert not {None, *lost}.intersection(leader for leader, *_ in led)


@pytest.mark.long
def test_leader_that_loses_both_followers_gets_new_ones_at_once(wide_world: Changing) -> None:
    world, topic = wide_world, wide_world.topic_on("abc")
    world.end("b")
    world.end("c")
    world.pump("ade", 30)
    (leader,) = (name for name in "ade" if world.nodes[name].leads(topic))
    world.nodes[leader].publish(topic, "X")
    world.pump("ade", 3)
    assert (topic, "X") in world.acked


@pytest.mark.long
@pytest.mark.parametrize("is_connected", [True, False])
def test_led_slot_without_a_quorum_does_not_block_the_others(
    wide_world: Changing, monkeypatch: pytest.MonkeyPatch, is_connected: bool
) -> None:
    monkeypatch.setattr(limits, "REPLICA_STALLED_TICKS", 3 if is_connected else 10_000)
    world, leader = wide_world, wide_world.nodes["a"]
    blocked, other = world.topic_on("abc"), world.topic_on("ade")
    cut = "" if is_connected else "bc"
    for name in cut:
        world.cut("a", name)
    leader.publish(blocked, "X")
    world.pump("ade", 8)
    assert not leader.leads(blocked)
    leader.publish(other, "Y")
    world.pump("ade", 3)
    assert (other, "Y") in world.acked
    for name in cut:
        world.connect("a", name)
    world.pump("abcde", 6)
    assert leader.leads(blocked)
    assert (blocked, "X") not in world.acked
    assert leader.read_all(blocked) == {"X": 0}


@pytest.mark.long
def test_leader_with_a_stalled_disk_is_deposed(world: Changing) -> None:
    led = {"a": SLOTS_COUNT}
    # With most disks stalled, no other leader would do better.
    for stalled in ("abc", "ab"):
        world.stalled = frozenset(stalled)
        world.pump("abc", 10)
        assert world.led_by() == led
    world.raft_leader, world.stalled = "b", frozenset("a")
    world.pump("abc", 20)
    (coordinator,) = world.led_by()
    assert coordinator != "a"
    world.nodes[coordinator].publish("one", "Z")
    world.pump("abc", 10)
    assert ("one", "Z") in world.acked
    # The disk recovers, and the node stays a follower.
    world.stalled = frozenset()
    world.pump("abc", 20)
    assert world.led_by().keys() == {coordinator}
    world.end(coordinator)
    world.raft_leader = "a"
    world.pump("abc".replace(coordinator, ""), 60)
    (successor,) = (name for name in "abc" if name != coordinator and world.nodes[name].serves)
    world.check_kept(successor)


@pytest.mark.long
def test_leaderless_slot_does_not_block_acks_in_other_slots(
    wide_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLICA_STALLED_TICKS", 10)
    world, old = wide_world, wide_world.nodes["a"]
    topics = list(map(str, range(SLOTS_COUNT)))
    hit = next(topic for topic in topics if world.replicas_of(topic) == set("abc"))
    other = next(topic for topic in topics if world.replicas_of(topic) == set("ade"))
    old.publish(hit, "X")
    for name in "bc":
        world.end(name)
    world.raft_leader = "d"
    # Depose the leader, as after a brief outage.
    old.replicator._elections.depose("a")
    world.pump("ade", 30)
    state = world._machine.state
    assert state.slots[slot_of(hit, 0)][0] is None
    (coordinator,) = (name for name in "ade" if world.nodes[name].serves)
    world.nodes[coordinator].replicator.leadership.move([slot_of(other, 0)], "a")
    world.pump("ade", 10)
    assert old.leads(other)
    old.publish(other, "Y")
    world.pump("ade", 10)
    assert (other, "Y") in world.acked
    assert (hit, "X") not in world.acked


@pytest.mark.long
def test_new_coordinator_replaces_replicas_to_commit_inherited_entries(
    wide_world: Changing,
) -> None:
    world, old = wide_world, wide_world.nodes["a"]
    topic = next(name for name in map(str, itertools.count()) if slot_of(name, 0) == 0)
    one, two = world.replicas_of(topic) - {"a"}
    old.publish(topic, "X")
    old.take_commit()
    old.sync()
    old.replicator.flush()
    for name in (one, two):
        while world.deliver("a", name, Channel.REPLICATION):
            pass
        world.nodes[name].take_commit()
        world.nodes[name].sync()
    world.end("a")
    world.raft_leader = next(name for name in "bcde" if name not in (one, two))
    world.pump("bcde", 10, {one + two, two + one})
    state = world._machine.state
    coordinator = state.nodes[state.slots[0][0] or 0]
    assert coordinator in (one, two)
    assert not world.nodes[coordinator].serves
    world.end(two if coordinator == one else one)
    world.pump("".join(world.nodes.keys() - world.dead - {"f"}), 20)
    assert world.nodes[coordinator].serves
    world.check_kept(coordinator)


@pytest.mark.long
def test_node_is_added_while_some_slots_have_no_quorum(
    wide_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REPLICA_CATCH_UP_TICKS", 10)
    world = wide_world
    world.nodes["a"].replicator.leadership.move(range(1_000, 2_000), "b")
    world.pump("abcde", 6)
    world.end("b")
    world.end("c")
    world.raft_leader = "d"
    world.pump("ade", 10)
    assert any(leader is None for leader, *_ in world._machine.state.slots)
    assert world.remove("b") == "ok"
    assert world.remove("c") == "last_replica"
    world.admit("f")
    world.pump("adef", 40)
    assert world.copies()["f"] > 0


@pytest.mark.long
def test_a_busy_slot_gets_replicas_with_slow_disks(
    new_world: Changing, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, take, sync = new_world, Node.take_commit, Node.sync
    monkeypatch.setattr(Node, "take_commit", lambda node: None if node.commits else take(node))
    monkeypatch.setattr(Node, "sync", lambda node: None if tick % 7 else sync(node))
    for tick in range(1, 150):
        world.nodes["a"].publish("one", str(tick))
        world.pump("abc", 1)
    assert world.replicas() == {"a", "b", "c"}
