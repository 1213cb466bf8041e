"""The placement function, and the Raft commands that change its input."""

from collections import Counter
from itertools import chain, count

import pytest
import xxhash

from sprawl.cluster.control import levels
from sprawl.cluster.control.commands import (
    Boot,
    ChangePlacement,
    CreateCluster,
    Decommission,
    Join,
    Leave,
    Member,
    OverrideLeaders,
    SigningKey,
    encode_request,
)
from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.placement import PlacedNode, Placement
from sprawl.limits import SLOTS_COUNT


def placed(size, zones=1, hosts=1):
    return tuple(PlacedNode(f"n{at}", f"z{at % zones}", f"h{at % hosts}") for at in range(size))


@pytest.mark.parametrize(
    ("size", "zones", "hosts"), [(6, 1, 1), (6, 3, 6), (12, 1, 3), (24, 2, 6), (100, 5, 50)]
)
def test_replicas_are_balanced_and_span_failure_domains(size, zones, hosts):
    nodes = {node.node_id: node for node in placed(size, zones, hosts)}
    targets = Placement(tuple(nodes.values())).targets
    for target in targets:
        assert len(set(target)) == 3
        assert len({nodes[name].zone for name in target}) == min(3, zones)
        assert len({nodes[name].host for name in target}) == min(3, hosts)
    assert max(Counter(chain(*targets)).values()) <= 1.11 * 3 * SLOTS_COUNT / size
    assert max(Counter(target[0] for target in targets).values()) <= 1.1 * SLOTS_COUNT / size + 1


def test_the_first_node_with_a_zone_stores_only_its_share():
    unlabelled = (node._replace(zone="") for node in placed(11, hosts=11))
    placement = Placement((*unlabelled, PlacedNode("first", "z0", "other")))
    assert len(placement.slots_of("first")) < 0.3 * len(placement.targets)


def test_the_only_node_of_a_third_zone_stores_every_slot():
    placement = Placement((*placed(6, zones=2), PlacedNode("lone", "z2")))
    assert len(placement.slots_of("lone")) == SLOTS_COUNT


@pytest.mark.parametrize("size", [3, 5, 11, 23])
def test_a_new_node_moves_little_more_than_its_share(size):
    pairs = zip(Placement(placed(size)).targets, Placement(placed(size + 1)).targets, strict=True)
    moved = sum(len(set(after) - set(before)) for before, after in pairs)
    assert moved < 1.5 * 3 * SLOTS_COUNT / (size + 1)


def test_the_result_is_pinned_because_all_versions_must_agree_on_it():
    targets = [Placement(placed(7, zones, 7)).targets for zones in (1, 3)]
    assert xxhash.xxh3_64_hexdigest(repr(targets).encode()) == "0540f1f7bae21526"


def member(name, boot=1, level=levels.SHARDING, **labels):
    return Member(name, "h", ord(name), 1, boot, level, **labels)


class Cluster(Machine):
    """The members a to e, of which only a has slots."""

    def __init__(self):
        super().__init__()
        self._keys = count()
        self.run(CreateCluster("c", member("a"), SigningKey(1, bytes(32))))
        for name in "bcde":
            self.run(Join(member(name)))

    def run(self, command):
        return self.apply(encode_request(next(self._keys).to_bytes(16), command))[1].code

    def admit(self, names):
        return self.run(ChangePlacement(tuple((name, 1) for name in names)))

    @property
    def placed(self):
        return "".join(node.node_id for node in self.state.placement)


@pytest.mark.parametrize(
    "command",
    [
        ChangePlacement((("e", 1),)),
        ChangePlacement(removed=("d",)),
        Decommission("d"),
        Leave("d"),
        Join(member("d", 2)),
        Boot(member("d", 2, zone="other")),
    ],
)
def test_every_placement_change_starts_new_epochs(command):
    cluster = Cluster()
    cluster.admit("bcd")
    before = cluster.state.slots
    assert cluster.run(Boot(member("c", 2))) == "ok"
    assert cluster.state.slots == before
    assert cluster.run(command) == "ok"
    assert all(new[1] > old[1] for old, new in zip(before, cluster.state.slots, strict=True))


def test_a_node_that_restarted_since_its_invitation_is_not_admitted():
    cluster = Cluster()
    cluster.run(Join(member("b", 2)))
    cluster.admit("bc")
    assert cluster.placed == "ac"


def test_sharding_waits_until_all_members_are_upgraded():
    cluster = Cluster()
    cluster.run(Boot(member("e", 2, levels.SHARDING - 1)))
    assert (cluster.admit("bcd"), cluster.placed) == ("unsupported", "")


def test_decommissioning_survives_restarts_and_keeps_three_nodes():
    cluster = Cluster()
    cluster.admit("bcd")
    assert [cluster.run(Decommission(name)) for name in "ddc"] == ["ok", "ok", "last_replica"]
    cluster.restore(cluster.encode())
    cluster.run(Boot(member("d")))
    cluster.admit("d")
    assert cluster.placed == "abc"
    cluster.run(Decommission("d", is_cancelled=True))
    cluster.admit("d")
    assert cluster.placed == "abcd"


def test_leader_overrides_need_upgraded_members_and_are_removed_with_their_node():
    cluster, command = Cluster(), OverrideLeaders(((1, "b"), (2, "c")))
    for name in "abcde":
        assert cluster.run(command) == "unsupported"
        cluster.run(Boot(member(name, 2, levels.LEADER_OVERRIDES)))
    assert cluster.run(command) == "ok"
    assert cluster.run(OverrideLeaders(((1, "a"), (3, "z")))) == "unknown_member"
    cluster.run(Leave("c"))
    cluster.restore(cluster.encode())
    assert cluster.state.leader_overrides == {1: "b"}


def test_a_leader_override_outside_the_target_is_ignored():
    placement = Placement(placed(4))
    (outsider,) = placement.node_ids.difference(placement.targets[1])
    assert placement.target(1, {1: outsider}) == placement.targets[1]
