"""Supplied secrets, certificate renewal, the cloud tier, Kafka and drift in owned resources."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from confluent_kafka import Producer

from sprawl.security.authority import KeyPair, create_authority, issue, reissue
from sprawl.security.redaction import TOKEN_PREFIX
from sprawl.security.rules import hash_token
from tests.kubernetes.control_plane import wait_for
from tests.kubernetes.resources import CORE
from tests.support.cloud import servers
from tests.support.kafka.wire import Wire
from tests.support.ports import free_ports

pytestmark = [pytest.mark.long, pytest.mark.needs("kubernetes"), pytest.mark.timeout(900)]


def _create_secret(plane, name, data):
    plane.request("POST", f"{CORE}/secrets", {"metadata": {"name": name}, "stringData": data})


def test_credentials_change_without_a_restart(plane, create_cluster):
    cluster, now = create_cluster("keys", replicas=1).wait(), datetime.now(UTC)
    pods, address = (
        cluster.pod_uids(),
        (cluster.ready_addresses()[0], cluster.spec["ports"]["http"]),
    )
    private, files = cluster.secret("operator"), cluster.secret("node")
    authority = KeyPair.from_pem(private["ca.crt"], private["ca.key"])
    pair = KeyPair.from_pem(files["tls.crt"], files["tls.key"])
    aged = reissue(authority, pair, now - timedelta(days=80), 90).certificate_pem
    plane.request("PATCH", f"{CORE}/secrets/keys-node", {"stringData": {"tls.crt": aged}})
    wait_for(lambda: ssl.get_server_certificate(address) not in (aged, files["tls.crt"]))
    assert cluster.secret()["ca.crt"] == private["ca.crt"] and cluster.member_ids()

    cluster.change(tls={"secretName": "mine"}, authentication={"secretName": "mine"})
    cluster.wait("Secret mine is missing")
    authority, token = create_authority("Mine", now), TOKEN_PREFIX + "a" * 43
    pair = issue(authority, "mine", ["*.example.test"], now, 1)
    data = {
        "tls.crt": pair.certificate_pem,
        "tls.key": pair.key_pem,
        "ca.crt": authority.certificate_pem,
        "auth.conf": f"token shop publish=orders sha256={hash_token(token)}\n",
    }
    _create_secret(plane, "mine", {k: "\ufeff" + v.replace("\n", "\r\n") for k, v in data.items()})

    def is_accepted():
        with suppress(httpx.ConnectError):
            return cluster.request(
                "GET", "/v1/whoami", token=token, host="a.example.test"
            ).is_success

    wait_for(is_accepted, cluster.summary)
    assert cluster.wait().pod_uids() == pods


@pytest.mark.needs("minio")
def test_kafka_message_reaches_the_cloud_tier(plane, create_cluster, tmp_path):
    with servers.minio(tmp_path) as place:
        _create_secret(
            plane, "s3", {"accessKey": place.access_key, "secretKey": place.secret_key + "\n"}
        )
        cloud = {"endpoint": f"http://{place.host}", "bucket": "messages", "secretName": "s3"}
        cluster = create_cluster("tiers", replicas=1).wait()
        cluster.change(cloud=cloud, kafka={"enabled": True})
        admin = cluster.wait().secret()
        producer = Producer(
            {
                "bootstrap.servers": f"{cluster.ready_addresses()[0]}:{cluster.spec['ports']['kafka']}",
                "security.protocol": "SASL_SSL",
                "ssl.ca.pem": admin["ca.crt"],
                # The stand-in replaces the advertised DNS name with an address.
                "ssl.endpoint.identification.algorithm": "none",
                "sasl.mechanism": "PLAIN",
                "sasl.username": "token",
                "sasl.password": admin["token"],
            }
        )
        producer.produce("orders", b"hello")
        assert producer.flush(60) == 0
        cluster.call("POST", "/store/tiers", json={"topic": "orders", "tier": "cloud"})
        wait_for(lambda: list(tmp_path.glob("data/messages/**/*.parquet")))
        assert cluster.read("orders") == ["hello"]


def test_kafka_listeners_serve_clients_inside_and_outside(create_cluster):
    def services():
        return {one["metadata"]["name"]: one["spec"] for one in cluster.owned("services")}

    inside, outside = free_ports(2)
    external = {"domain": "kafka.test", "advertisedPort": 443}
    listeners = [
        {"name": "plain", "port": inside, "tls": False, "authentication": False},
        {"name": "external", "port": outside, "external": external},
    ]
    cluster = create_cluster("bus", replicas=1, kafka={"listeners": listeners}).wait()
    [address], [pod], admin = cluster.ready_addresses(), cluster.owned("pods"), cluster.secret()
    cluster.call("POST", "/v1/users", json={"name": "ANONYMOUS", "publish": ["orders"]})
    producer = Producer({"bootstrap.servers": f"{address}:{inside}"})
    producer.produce("orders", b"hello")
    assert producer.flush(60) == 0
    assert cluster.read("orders") == ["hello"]

    with Wire(outside, address) as wire:
        wire.start_tls(ssl.create_default_context(cadata=admin["ca.crt"]), "bus-0.kafka.test")
        assert not wire.login(admin["token"]).error_code
        [broker] = wire.metadata().brokers
    assert (broker.host, broker.port) == ("bus-0.kafka.test", 443)
    assert broker.rack == pod["metadata"]["annotations"]["sprawl.io/zone"]

    found = services()
    assert all(
        one["selector"].items() <= pod["metadata"]["labels"].items() for one in found.values()
    )
    assert {
        name: (one["type"], *(port["targetPort"] for port in one["ports"]))
        for name, one in found.items()
    } == {
        "bus": ("ClusterIP", "http"),
        "bus-peers": ("ClusterIP", "http"),
        "bus-plain": ("ClusterIP", "kafka-plain"),
        "bus-external": ("LoadBalancer", "kafka-external"),
        "bus-0-external": ("LoadBalancer", "kafka-external"),
    }
    cluster.change(replicas=2)
    wait_for(lambda: "bus-1-external" in services())
    cluster.change(kafka={"listeners": listeners[:1]})
    wait_for(lambda: services().keys() == {"bus", "bus-peers", "bus-plain"})


def test_the_sqs_port_is_exposed_and_requires_a_token(create_cluster):
    def call(action, token, **body):
        headers = {
            "content-type": "application/x-amz-json-1.0",
            "x-amz-target": f"AmazonSQS.{action}",
            "x-amz-security-token": token,
        }
        return cluster.request("POST", "/", port=port, headers=headers, json=body)

    (port,) = free_ports(1)
    cluster = create_cluster("queues", replicas=1, sqs={"enabled": True, "port": port}).wait()
    [service] = [one for one in cluster.owned("services") if one["metadata"]["name"] == "queues"]
    assert {one["name"]: one["port"] for one in service["spec"]["ports"]}["sqs"] == port
    token = cluster.secret()["token"]
    assert call("CreateQueue", "unknown", QueueName="orders").status_code == 403
    url = call("CreateQueue", token, QueueName="orders").raise_for_status().json()["QueueUrl"]
    call("SendMessage", token, QueueUrl=url, MessageBody="hello").raise_for_status()
    assert cluster.read("orders") == ["hello"]


def test_only_owned_resources_are_overwritten(plane, create_cluster):
    _create_secret(plane, "taken-admin", {"password": "unrelated"})
    cluster = create_cluster("taken", image="sprawl:absent").wait("NameConflict")
    assert cluster.secret() == {"password": "unrelated"}
    plane.request("DELETE", f"{CORE}/secrets/taken-admin")
    cluster.wait("ImagePullBackOff")
    budget = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/taken"
    plane.request("PATCH", budget, {"spec": {"maxUnavailable": 3}})
    wait_for(lambda: plane.request("GET", budget)["spec"]["maxUnavailable"] == 1)
