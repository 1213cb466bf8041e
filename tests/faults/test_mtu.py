"""Row N8: a network that drops large packets, and one that is only slow."""

import itertools
import os
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from sprawl._native import slot_of
from tests.faults.cluster import RESUMES_S, Cluster, assert_in_time
from tests.faults.faults import SlowNetwork, WrongMtu
from tests.faults.harness import per_form
from tests.support.api.calls import ask
from tests.support.api.queues import Queue, payloads
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import slot_rows, until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until
from tests.support.security.tls import Authority

pytestmark = [
    pytest.mark.fault,
    pytest.mark.N8,
    pytest.mark.timeout(900),
    pytest.mark.needs("namespaces", "packet-filter"),
]

_LARGE = "x" * 4_000
# Longer than the wait after which slots return to a recovered node.
_STABLE_S = per_form(7, 7, 90)


@pytest.fixture
def count() -> int:
    return 3


@pytest.fixture
def cluster(tmp_path: Path, seed: int, count: int) -> Iterator[Cluster]:
    with Cluster(tmp_path, [tmp_path / str(number) for number in range(count)], seed) as cluster:
        yield cluster


def name_led_by(node: NodeProcess) -> str:
    rows = slot_rows(node)
    names = (f"led-{number}" for number in itertools.count())
    return next(name for name in names if rows[slot_of(name, 0)]["leader"] == node.name)


def problems(node: NodeProcess) -> set[tuple[str, str]]:
    return {(one["code"], one["node_id"]) for one in ask(node, "/v1/cluster?load")["problems"]}


def wrong_mtu(cluster: Cluster, node: NodeProcess, direction: str):
    others = [cluster.spaces[other.name] for other in cluster.others(node)]
    return WrongMtu(cluster.history, direction, others).active(cluster.spaces[node.name])


@pytest.mark.parametrize(
    ("count", "role", "direction"),
    [
        (3, "slot-leader", "out"),
        (3, "slot-leader", "local"),
        (3, "raft-leader", "in"),
        (4, "coordinator", "both"),
    ],
)
def test_a_node_with_a_wrong_mtu_leads_nothing_until_it_is_corrected(
    cluster: Cluster, role: str, direction: str
) -> None:
    cluster.begin(body_bytes=len(_LARGE), topics=1, partitions=4, readers=1, pace_s=0.1)
    bad = cluster.coordinator() if role == "coordinator" else cluster.raft_leader()
    if role == "slot-leader":
        bad = next(node for node in cluster.leaders() if node is not bad)
    others = cluster.others(bad)
    queue = Queue(others[0], name_led_by(bad))
    queue.publish(_LARGE)
    cluster.wait_for(10)
    with wrong_mtu(cluster, bad, direction):
        until(
            lambda: {row["leader"] for row in slot_rows(others[0])}.isdisjoint({bad.name, None}),
            interval_s=1,
        )
        cluster.wait_for(20, others)
        assert payloads(queue.take(1)) == [_LARGE]
        for _ in range(_STABLE_S):
            time.sleep(1)
            assert bad.name not in {row["leader"] for row in slot_rows(others[0])}
        assert_in_time(cluster.pauses_s(), RESUMES_S)
        for node in (others[0], bad):
            until(lambda node=node: ("mtu_mismatch", bad.name) in problems(node))
        doctor = ctl(others[0], "doctor")
        assert doctor.returncode and "MTU" in doctor.stdout, doctor.stdout
    until_settled(cluster.nodes)
    until(lambda: "mtu_mismatch" not in dict(problems(bad)))
    cluster.wait_for(10)
    report = cluster.check_history(kills_leaders=False)
    assert report.is_good, report.lines()
    cluster.note(f"N8-{role}-{direction}", "packets above 1,400 bytes are lost", report, lost=0)


def test_a_wrong_mtu_on_a_follower_is_reported_with_peer_tls(
    cluster: Cluster, tmp_path: Path
) -> None:
    (folder := tmp_path / "tls").mkdir()
    # Like a certificate chain, the names make the handshake exceed one packet.
    Authority(folder).issue("tls", [f"node-{number}.example.test" for number in range(40)])
    for node in cluster.nodes:
        node.settings.update(SPRAWL_CLUSTER_TLS_DIR=str(folder), SPRAWL_SPREAD_LEADERS="false")
    cluster.begin(spreads_leaders=False, body_bytes=len(_LARGE), readers=1, pace_s=0.1)
    leader = cluster.coordinator()
    bad = cluster.others(leader)[-1]
    with wrong_mtu(cluster, bad, "both"):
        until(lambda: ("mtu_mismatch", bad.name) in problems(leader), interval_s=1)
        cluster.wait_for(10, cluster.others(bad))
        assert_in_time(cluster.pauses_s(), RESUMES_S)


def test_a_slow_commit_on_a_slow_network_causes_no_failover(cluster: Cluster) -> None:
    cluster.start_all()
    until_settled(cluster.nodes)
    slow = cluster.others(cluster.raft_leader())[0]
    queue = Queue(slow, name_led_by(slow))
    slot = slot_of(queue.name, 0)
    before = slot_rows(slow)[slot]["epoch"]
    lines = "".join(f'{{"key":"a","payload":"{os.urandom(250_000).hex()}"}}\n' for _ in range(6))
    with SlowNetwork(cluster.history).active(cluster.spaces[slow.name]):
        response = httpx.post(
            f"{slow.url}/v1/topics/{queue.name}/messages",
            content=lines,
            headers={"content-type": "application/x-ndjson"},
            timeout=60,
        )
    assert response.is_success and response.elapsed.total_seconds() > 3, response.text
    assert slot_rows(slow)[slot]["epoch"] == before
