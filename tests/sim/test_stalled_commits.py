"""A leader that commits nothing fails over although its links are up. A slow one does not."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from sprawl import limits
from sprawl.cluster.replication.messages import is_position_report
from sprawl.system.clock import SECOND_NS
from tests.sim.runner import begin, run_scenario
from tests.sim.topology import labels

pytestmark = pytest.mark.long

_SEEDS = range(4)
_APPEND_HEADER = b"\1\1"
# A simulated tick takes 0.67 s instead of 0.1 s.
_FAILOVER_S = 9


def _led_count(cluster, name):
    return len(cluster.hosts[name].replicator.context.assignments.led)


def _break_leader(cluster, seed, *, resets_link):
    """Lose the appends of the Raft leader or of another node, and return its name."""
    from tests.sim import world

    leaders = sorted({cluster.coordinator().table.leader_id(slot) for _, slot in world._topics()})
    bad = cluster.rng.choice(leaders)
    for host in cluster.hosts.values():
        if seed % 2 and host.state.is_leader and host.name != bad:
            host.transfer_raft_leadership(bad)
    cluster.play(3)

    def intercept(link, sender, body):
        is_lost = sender == bad and body.startswith(_APPEND_HEADER)
        if is_lost and resets_link:
            cluster.end(link)
        return is_lost

    cluster.intercept = intercept
    cluster.burst(30)
    return bad


def _publishes(cluster):
    cluster.burst(20)
    sent = cluster.messages[-20:]
    return cluster.play_until(
        lambda: all(one.offset is not None or cluster._is_left(one) for one in sent), 15
    )


def lost_appends(cluster, seed, *, resets_link=False):
    bad = _break_leader(cluster, seed, resets_link=resets_link)
    assert cluster.play_until(lambda: not _led_count(cluster, bad), _FAILOVER_S)
    cluster.play(3)
    assert _publishes(cluster), cluster._open()
    samples = ""
    for _ in range(35):
        cluster.burst(4)
        cluster.play(2)
        samples += "L" if _led_count(cluster, bad) else " "
    # An election can choose the node again at once, for its longer log. That is the same attempt.
    attempts = samples.replace("L L", "LLL").split()
    assert len(attempts) <= 2, "the backoff starts at 20 s and doubles"
    assert all(len(one) <= 6 for one in attempts), samples


def reset_links(cluster, seed):
    # With the simulation's single tick, any reconnect could count as a partition.
    limits.REPLICA_PARTITIONED_TICKS, limits.REPLICA_FAILOVER_TICKS = 3, 9
    lost_appends(cluster, seed, resets_link=True)


def crash_during_backoff(cluster, seed):
    bad = _break_leader(cluster, seed, resets_link=False)
    assert cluster.play_until(lambda: not _led_count(cluster, bad), _FAILOVER_S)
    cluster.intercept = None
    cluster.crash(min(set(cluster.names) - {bad}), has_power=True)
    watchdog = cluster.hosts[bad].replicator.watchdog
    assert cluster.play_until(lambda: not watchdog.is_backing_off, 3)
    assert _publishes(cluster), cluster._open()


def blocked_election(cluster, seed):
    bad = _break_leader(cluster, seed, resets_link=False)
    watchdog = cluster.hosts[bad].replicator.watchdog
    cluster.intercept = lambda _link, sender, body: (
        body.startswith(_APPEND_HEADER) if sender == bad else is_position_report(body)
    )
    assert cluster.play_until(lambda: watchdog.is_backing_off, _FAILOVER_S)
    assert cluster.play_until(lambda: not watchdog.is_backing_off, _FAILOVER_S)


def _assert_no_backoff(cluster):
    watchdogs = [host.replicator.watchdog for host in cluster.hosts.values()]
    for _ in range(4):
        cluster.burst(10)
        assert not cluster.play_until(lambda: any(one.is_backing_off for one in watchdogs), 5)


def slow_followers(cluster, _seed):
    for host in cluster.hosts.values():
        if host is not cluster.coordinator():
            host.disk_ns = (4 * SECOND_NS, 8 * SECOND_NS)
    _assert_no_backoff(cluster)


def slow_network(cluster, _seed):
    usual_ms, cluster.delay_ms = cluster.delay_ms, (500, 1_500)
    _assert_no_backoff(cluster)
    cluster.delay_ms = usual_ms


def paused_followers(cluster, _seed):
    leader = cluster.coordinator()
    for host in cluster.hosts.values():
        if host is not leader:
            cluster.pause_process(host, cluster.rng.uniform(2, 6))
    _assert_no_backoff(cluster)


def _run(fault, seed):
    from tests.sim import world

    def scenario(cluster):
        cluster.awaited.clear()
        cluster.labels = labels(cluster.names)
        cluster.form()
        cluster.burst(30)
        cluster.heal_all()
        cluster.play(15)
        fault(cluster, seed)
        cluster.intercept = None
        hosts = cluster.hosts.values()
        assert cluster.play_until(
            lambda: not any(host.replicator.watchdog.is_backing_off for host in hosts), 200
        )
        cluster.heal_all()
        cluster.check_end()

    world.clusters = ["abcd" if seed & 2 else "abc"]
    run_scenario(seed, scenario)


@pytest.fixture(scope="module")
def pool():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), initializer=begin) as pool:
        yield pool


@pytest.mark.parametrize(
    "fault", [lost_appends, reset_links, crash_during_backoff, blocked_election]
)
def test_a_leader_that_commits_nothing_fails_over(pool, fault):
    list(pool.map(partial(_run, fault), _SEEDS))


@pytest.mark.parametrize("fault", [slow_followers, slow_network, paused_followers])
def test_a_slow_cluster_does_not_trigger_the_watchdog(pool, fault):
    list(pool.map(partial(_run, fault), _SEEDS))
