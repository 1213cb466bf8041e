"""Failure detection time and false positives in simulated clusters."""

import math

import pytest

from sprawl.cluster.gossip import LAN, LOCAL, GossipTiming
from tests.support.fakes.gossip_network import Network

SEEDS = range(5)


def p99(values: list[float]) -> float:
    return sorted(values)[math.ceil(0.99 * len(values)) - 1]


def detection_s(network: Network, names: list[str]) -> float:
    """Kill the last node and return the seconds until all others declare it dead."""
    *others, last = names
    network.kill(last)
    found = network.run_until(
        lambda: all(network.nodes[name].states()[last] == "dead" for name in others), 60
    )
    assert found is not None
    return found


def test_health_score_rises_on_isolation_but_not_on_a_peer_failure() -> None:
    """Lifeguard's nacks show that other nodes cannot reach the failed peer either."""
    network = Network(1)
    *others, last = network.form(5)
    detection_s(network, [*others, last])
    assert sum(network.nodes[name].swim.counts["probes_failed"] for name in others) > 0
    assert [network.nodes[name].swim.health_score for name in others] == [0] * 4
    isolated, *rest = (network.nodes[name].swim for name in others)
    network.part(others[:1], others[1:])
    before = isolated.counts["probes"], rest[0].counts["probes"]
    network.run(5)
    assert isolated.health_score > 0
    assert isolated.counts["probes"] - before[0] < rest[0].counts["probes"] - before[1]
    network.heal()
    network.run(120)
    assert isolated.health_score == 0


@pytest.mark.medium
def test_the_same_seed_gives_the_same_run() -> None:
    def run(seed: int) -> str:
        network = Network(seed, loss=0.2, duplicates=0.1)
        names = network.form(5)
        network.slow("n3", (50, 500))
        network.part(names[:2], names[2:])
        network.run(20)
        network.heal()
        network.run(20)
        return network.trace

    assert run(1) == run(1)
    assert run(1) != run(2)


@pytest.mark.parametrize("timing", [LAN, LOCAL])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.long
def test_no_false_positives_at_5_percent_loss_with_one_slow_member(
    seed: int, timing: GossipTiming
) -> None:
    network = Network(seed, loss=0.05, duplicates=0.02, delay_ms=(0.1, 20), timing=timing)
    network.form(5)
    network.slow("n2", (90, 1_000))
    network.run(600)
    assert network.changes("dead") == []
    # The test is meaningful only if the slow node stalled often.
    assert network.nodes["n2"].swim.counts["stalls"] > 100


@pytest.mark.long
@pytest.mark.parametrize("loss", [0.05, 0.3])
def test_no_false_positives_with_delay_and_reordering(loss: float) -> None:
    network = Network(1, loss=loss, duplicates=0.1, delay_ms=(100, 300))
    network.form(5)
    network.run(150)
    assert network.changes("dead") == []


@pytest.mark.parametrize("seed", range(20))
def test_cluster_converges_within_10_s_at_30_percent_loss(seed: int) -> None:
    network = Network(seed, loss=0.3, duplicates=0.1, delay_ms=(100, 300))
    begin_ns = network.now_ns
    network.form(5)
    assert network.now_ns - begin_ns <= 10e9


@pytest.mark.long
@pytest.mark.parametrize(("count", "timing"), [(2, LAN), (3, LAN), (5, LAN), (10, LAN), (5, LOCAL)])
def test_failure_is_detected_everywhere_within_5_s(count: int, timing: GossipTiming) -> None:
    found = []
    for seed in range(100 if count < 10 else 30):
        network = Network(seed, timing=timing)
        names = network.form(count)
        network.run(2 + seed * 0.037)
        found.append(detection_s(network, names))
    assert p99(found) <= 5.0
    # A member has at least the minimum suspicion timeout to respond.
    assert min(found) >= 2.0


@pytest.mark.medium
@pytest.mark.parametrize("seed", SEEDS)
def test_healed_partition_converges_within_2_s(seed: int) -> None:
    network = Network(seed)
    names = network.form(5)
    network.part(names[:2], names[2:])
    network.run(60)
    assert network.nodes["n0"].states() == dict(
        zip(names, ["alive"] * 2 + ["dead"] * 3, strict=True)
    )
    assert network.nodes["n4"].states() == dict(
        zip(names, ["dead"] * 2 + ["alive"] * 3, strict=True)
    )
    deaths_count = len(network.changes("dead"))
    network.heal()
    healed_s = network.run_until(lambda: network.agree(names), 30)
    assert healed_s is not None
    assert healed_s <= 2.0
    network.run(30)
    assert len(network.changes("dead")) == deaths_count


@pytest.mark.medium
@pytest.mark.parametrize("seed", SEEDS)
def test_one_way_link_failure_causes_no_false_positives(seed: int) -> None:
    """Indirect probes route around the broken direction."""
    network = Network(seed)
    network.form(5)
    network.blocked["n1", "n2"] = None
    network.run(120)
    assert network.changes("dead") == []


def test_stalled_node_declares_no_peer_dead() -> None:
    network = Network(3)
    names = network.form(5)
    network.slow("n1", (20_000, 20_000))
    network.run(20.005)
    assert {who for _, who in network.changes("dead")} == {"n1"}
    network.nodes["n1"].wakes_ns = lambda: 0
    assert network.run_until(lambda: network.agree(names), 5) is not None
    assert {who for _, who in network.changes("dead")} == {"n1"}


def test_node_that_leaves_is_not_declared_dead_and_can_rejoin() -> None:
    network = Network(4)
    names = network.form(5)
    network.nodes["n3"].swim.leave()
    network.run(1)
    assert network.nodes["n3"].swim.has_left
    network.kill("n3")
    network.run(30)
    others = ["n0", "n1", "n2", "n4"]
    assert [network.nodes[name].states()["n3"] for name in others] == ["left"] * 4
    assert network.changes("dead") == []
    network.start("n3", ["n0"])
    assert network.run_until(lambda: network.agree(names), 5) is not None


def test_a_restart_without_seeds_is_found_by_the_others() -> None:
    network = Network(5)
    names = network.form(3)
    network.run(5)
    network.start("n0", meta=b"new")
    assert network.run_until(lambda: network.agree(names), 5) is not None
    metas = [
        m.meta for name in names for m in network.nodes[name].swim.members() if m.node_id == "n0"
    ]
    network.run(2)
    metas = [
        m.meta for name in names for m in network.nodes[name].swim.members() if m.node_id == "n0"
    ]
    assert metas == [b"new"] * 3


def test_a_restart_at_another_address_is_followed() -> None:
    network = Network(6)
    names = network.form(3)
    node = network.start("n2", ["n0"], port=7_000)
    assert network.run_until(
        lambda: (
            all(
                member.address == node.address
                for name in names
                for member in network.nodes[name].swim.members()
                if member.node_id == "n2"
            )
            and network.agree(names)
        ),
        10,
    )


def test_metadata_reaches_all_within_a_second() -> None:
    network = Network(7)
    names = network.form(10)
    meta = b"m" * 512
    network.nodes["n4"].swim.set_meta(meta)
    assert network.run_until(
        lambda: all(
            member.meta == meta
            for name in names
            for member in network.nodes[name].swim.members()
            if member.node_id == "n4"
        ),
        1,
    )


@pytest.mark.medium
def test_large_member_list_is_sent_in_pages() -> None:
    network = Network(8)
    names = [f"n{number}" for number in range(40)]
    for name in names:
        network.start(name, ["n0"] if network.nodes else (), meta=b"m" * 400)
    assert network.run_until(lambda: network.agree(names), 20) is not None
    network.start("late", ["n7"])
    assert network.run_until(lambda: len(network.nodes["late"].states()) == 41, 1) is not None


def test_node_without_a_cluster_id_adopts_that_of_its_seed() -> None:
    network = Network(9)
    network.start("n0", cluster_id="a")
    network.start("n1", ["n0"])
    network.run(1)
    assert network.nodes["n1"].swim.cluster_id == "a"
    assert network.agree(["n0", "n1"])


def test_clusters_with_different_ids_do_not_merge() -> None:
    network = Network(10)
    network.start("n0", cluster_id="a")
    network.start("n1", ["n0"], cluster_id="b")
    network.run(10)
    assert list(network.nodes["n0"].states()) == ["n0"]
    assert list(network.nodes["n1"].states()) == ["n1"]
    assert network.nodes["n0"].swim.counts["foreign_cluster"] > 0


def test_idle_cluster_sends_few_datagrams() -> None:
    network = Network(11)
    network.form(5)
    network.run(10)
    before = network.datagrams_count
    network.run(100)
    assert (network.datagrams_count - before) / 100 / 5 < 10
