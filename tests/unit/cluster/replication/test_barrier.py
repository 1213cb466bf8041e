"""A barrier waits for every connected storage node, but not forever."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from sprawl.cluster.replication.barrier import Barrier
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.common.model import slots_of


class Node:
    def __init__(self):
        self.context = SimpleNamespace(
            is_active=True,
            assignments=Assignments("a", storage_nodes=frozenset("abcd")),
            connected={"b": 0, "c": 1, "proxy": 2},
            dead=frozenset(),
            ticks=0,
        )
        self.sent = {}
        self.barrier = Barrier(self.context, self, self)
        self.stale_slots = set()

    def has_metadata(self, slot):
        return slot not in self.stale_slots

    def has_all_metadata(self):
        return not self.stale_slots

    def credit(self, node_id, channel):
        return 1

    def send(self, node_id, channel, body):
        self.sent[node_id] = body

    def deliver(self, node_id):
        peer = Node()
        peer.barrier.receive("a", self.sent.pop(node_id))
        self.barrier.receive(node_id, peer.sent["a"])
        self.barrier.flush(has_backlog=False)


def test_response_to_an_earlier_barrier_does_not_release_a_later_one():
    node, first, second = Node(), Mock(), Mock()
    node.barrier.start(first)
    node.barrier.flush(has_backlog=True)
    assert not node.sent
    node.barrier.flush(has_backlog=False)
    node.deliver("b")
    assert not first.called
    node.barrier.start(second)
    node.deliver("c")
    node.deliver("b")
    assert first.called and not second.called
    node.deliver("c")
    assert second.called and not node.sent


def test_a_single_leader_waits_for_its_followers_only_on_request():
    node, topic_change, compaction = Node(), Mock(), Mock()
    node.context.assignments = Assignments(
        "a", storage_nodes=frozenset("abc"), has_single_leader=True
    )
    node.barrier.start(topic_change)
    node.barrier.start(compaction, includes_followers=True)
    node.barrier.flush(has_backlog=False)
    node.deliver("b")
    assert topic_change.called and not compaction.called
    node.deliver("c")
    assert compaction.called


@pytest.mark.parametrize("change", [{"ticks": 10}, {"dead": {"c"}}, {"connected": {"b": 0}}])
def test_silent_peer_does_not_block(change):
    node, done = Node(), Mock()
    node.barrier.start(done)
    node.barrier.flush(has_backlog=False)
    vars(node.context).update(change)
    node.deliver("b")
    done.assert_called_once()


def receive_barrier_while_stale(stale_slots, led):
    """Return a node that has received a barrier from b, which leads slots 1 and 2."""
    sender, node = Node(), Node()
    index = SimpleNamespace(by_leader={"b": slots_of([1, 2]), "c": slots_of([3])})
    node.context.assignments = Assignments("a", index=index, led=led)
    node.stale_slots = stale_slots
    sender.barrier.start(Mock())
    sender.barrier.flush(has_backlog=False)
    node.barrier.receive("b", sender.sent["b"])
    node.barrier.flush(has_backlog=False)
    return node


@pytest.mark.parametrize("event", ["catch-up", "timeout", "disconnect"])
def test_a_leader_delays_its_response_while_it_lacks_the_senders_metadata(event):
    node = receive_barrier_while_stale({2, 3}, led={0: 1})
    assert node.barrier.is_waiting and not node.sent
    if event == "catch-up":
        node.stale_slots.remove(2)
    elif event == "timeout":
        node.context.ticks = 10
    else:
        del node.context.connected["b"]
    node.barrier.flush(has_backlog=False)
    assert not node.barrier.is_waiting
    assert ("b" in node.sent) == (event != "disconnect")


@pytest.mark.parametrize(("stale_slots", "led"), [({3}, {0: 1}), ({2}, {})])
def test_other_missing_metadata_does_not_delay_a_response(stale_slots, led):
    assert "b" in receive_barrier_while_stale(stale_slots, led).sent
