"""``sprawlctl doctor`` reports a fault on any node through the URL of a healthy one."""

import json
import signal

import httpx
import pytest

from sprawl.cli.ctl.app import main
from tests.cluster.monitoring.conftest import start_cluster, values
from tests.support.api.calls import ask, store
from tests.support.cloud import servers
from tests.support.cloud.s3_proxy import Rule, S3Proxy, reset_at
from tests.support.cloud.tier import settings_of
from tests.support.nodes.cluster import DISKLESS
from tests.support.polling import until


@pytest.fixture
def doctor(capsys):
    def problems(node):
        status = main(["doctor", "-n", node.url, "-o", "json"])
        rows = json.loads(capsys.readouterr().out)
        # Consumers that other tests leave in the shared cluster get warnings after a minute.
        rows = [row for row in rows if "subscription" not in row and "group" not in row]
        found = {(row["check"], row["node"]) for row in rows if row.get("action")}
        assert status != 0 or not found
        return found or ({("exit", status)} if status else set())

    return problems


@pytest.mark.long
def test_healthy_cluster_passes(cluster, doctor):
    until(lambda: not doctor(cluster[-1]))
    assert values(cluster, "cluster_members") == [len(cluster)] * len(cluster)


@pytest.mark.long
def test_dead_node_fails_with_advice_and_health_stays_200(nodes, capsys):
    first, _, last = start_cluster(nodes, {}, {}, {})
    last.kill()
    until(lambda: ask(first, "/health")["slots"]["under_replicated"] == 4_096)
    assert main(["doctor", "-n", first.url]) == 1
    output = capsys.readouterr().out
    assert f"on n2: the node at 127.0.0.1:{last.bind_port}" in output
    assert "before you stop another node" in output
    assert values([first], "under_replicated_slots") == [4_096]
    assert main(["health", "-n", first.url]) == 0
    assert "under_replicated_slots; run sprawlctl doctor" in capsys.readouterr().out


@pytest.mark.long
def test_hung_node_lost_quorum_and_recovery(nodes, doctor, capsys):
    first, second, third = start_cluster(nodes, {}, {}, {})
    third.signal(signal.SIGSTOP)
    until(lambda: doctor(first) == {("node_down", "n2"), ("under_replicated_slots", None)})
    second.kill()
    until(lambda: {("node_down", "n1"), ("no_quorum", None)} <= doctor(first))
    response = httpx.get(f"{first.url}/health", timeout=60)
    assert (response.status_code, response.json()["problems"][0]["code"]) == (503, "no_quorum")
    assert main(["health", "-n", first.url]) == 1
    assert "most voting members are down" in capsys.readouterr().out
    third.signal(signal.SIGCONT)
    second.start()
    until(lambda: not doctor(first))


@pytest.mark.long
@pytest.mark.no_failover
def test_nearly_full_disk_is_reported_through_a_proxy_node(nodes, doctor):
    first, *_ = start_cluster(nodes, {}, {}, {"SPRAWL_STORAGE_DISK_MAX_SIZE": "16MiB"})
    proxy = nodes.start("proxy", first, **DISKLESS)
    until(lambda: not doctor(proxy))
    for _ in range(27):
        store(first, "big", "x" * (512 << 10))
    until(lambda: doctor(proxy) == {("disk_nearly_full", "n2")})


@pytest.mark.long
@pytest.mark.needs("minio")
def test_bucket_that_one_idle_node_cannot_reach(nodes, doctor, tmp_path):
    (tmp_path / "minio").mkdir()
    with servers.minio(tmp_path / "minio") as place:
        host, port = place.url.removeprefix("http://").split(":")
        with S3Proxy(host, int(port)) as proxy:
            direct = settings_of(place.url, "health", place.access_key, place.secret_key)
            proxied = direct | {"MINIO_ENDPOINT": servers.through(place, proxy.endpoint).url}
            first, *_ = start_cluster(nodes, direct, direct, proxied)
            outage = Rule(reset_at(0), count=None)
            proxy.add(outage)
            until(lambda: ("bucket_unreachable", "n2") in doctor(first), timeout_s=120)
            outage.count = 0
            until(lambda: not doctor(first))
