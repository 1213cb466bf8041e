"""Readiness of a new cluster, and recovery with the seeds of the Kubernetes manifest."""

import re
import shutil
from pathlib import Path

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish, retry_unavailable, store
from tests.support.nodes.cluster import DISKLESS
from tests.support.polling import until
from tests.support.ports import free_ports

MANIFEST = Path(__file__).parents[2] / "deploy/kubernetes/sprawl.yaml"


def schedule(pods, address):
    """Give the pods an IP address, and resolve the manifest's seeds as cluster DNS would."""
    ordinals = re.findall(r"sprawl-(\d)\.sprawl\.sprawl\.svc", MANIFEST.read_text())
    seeds = ",".join(f"{address}:{pods[int(ordinal)].bind_port}" for ordinal in ordinals)
    for pod in pods:
        pod.bind_address = address
        pod.settings["SPRAWL_CLUSTER_SEEDS"] = seeds


def wait_until_ready(pods):
    for pod in pods:
        until(pod.is_ready)


@pytest.fixture
def pods(nodes):
    made = [nodes.make(f"pod{number}", SPRAWL_CLUSTER_SECRET="s" * 32) for number in range(3)]
    # Like sprawl-0, the first pod sorts first among the seeds and bootstraps the cluster.
    made.sort(key=lambda pod: str(pod.bind_port))
    schedule(made, "127.0.0.1")
    for pod in made:
        pod.spawn()
    return made


@pytest.mark.long
def test_the_first_publish_to_a_ready_node_is_replicated(pods):
    ready = until(lambda: next((pod for pod in pods if pod.is_ready()), None))
    response = retry_unavailable(lambda: publish(ready, "t", "first"))
    assert response.json()["durability"]["fsynced"] >= 2


@pytest.mark.no_failover
def test_a_joining_node_is_a_replica_and_a_voter_once_it_is_ready(nodes):
    second = nodes.start("two", nodes.start("one"))
    members = ask(second, "/v1/cluster")["members"]
    assert [(member["replicas"], member["voter"]) for member in members] == [(4096, True)] * 2


@pytest.mark.no_failover
def test_a_proxy_node_does_not_wait_for_replication(nodes):
    proxy = nodes.start("two", nodes.start("one"), **DISKLESS)
    assert "reporting ready with fewer replicas" not in proxy.log.read_text()


@pytest.mark.long
def test_a_node_that_is_never_replicated_to_becomes_ready_with_a_warning(nodes):
    # The coordinator adds no replicas while its bucket is unreachable.
    (port,) = free_ports(1)
    settings = {
        "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
        "MINIO_ENDPOINT": f"http://127.0.0.1:{port}",
        "MINIO_ACCESS_KEY": "unused",
        "MINIO_SECRET_KEY": "unused",
    }
    first = nodes.start("one", **settings)
    second = nodes.start("two", first, **settings)
    assert "reporting ready with fewer replicas" in second.log.read_text()


@pytest.mark.long
def test_two_rescheduled_pods_recover_while_the_first_is_down(pods):
    wait_until_ready(pods)
    store(pods[0], "t", "before")
    for pod in pods:
        pod.kill()
    schedule(pods, "127.0.0.2")
    for pod in pods[1:]:
        pod.spawn()
    wait_until_ready(pods[1:])
    store(pods[1], "t", "after")
    assert payloads(pods[2], "t") == ["before", "after"]


@pytest.mark.long
def test_the_first_pod_rejoins_after_losing_its_volume(pods):
    first, second, _ = pods
    wait_until_ready(pods)
    store(first, "t", "before")
    first.kill()
    shutil.rmtree(first.directory)
    store(second, "t", "after")
    first.spawn()
    url = f"{second.url}/v1/cluster/members/{first.node_id}:remove"
    assert retry_unavailable(lambda: httpx.post(url, timeout=60)).is_success
    until(first.is_ready)
    assert payloads(first, "t") == ["before", "after"]
