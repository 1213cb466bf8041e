"""Which hosts and host names a node serves while it lacks authentication or TLS."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import httpx
import pytest

from sprawl.operator.node_api import NodeApi
from sprawl.security.rules import hash_token
from tests.support.kafka.wire import Wire
from tests.support.polling import until
from tests.support.system.namespaces import Network

pytestmark = [pytest.mark.long, pytest.mark.needs("namespaces")]

TOKEN = "t" * 32
MESSAGES = "/v1/topics/t/messages"
PUBLIC_NAME = {"Host": "sprawl.example.com:8080"}
# ApiVersions v0, with correlation id 7 and no client id.
API_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000007 ffff")


@dataclass
class Node:
    """A node in its own network namespace. This process is on another host."""

    address: str
    log: Path
    own_thread: ThreadPoolExecutor

    def remote(self, method, path, port=8080, **options):
        url = f"http://{self.address}:{port}{path}"
        return httpx.request(method, url, trust_env=False, timeout=60, **options)

    def local(self, *arguments, **options):
        return self.own_thread.submit(self.remote, *arguments, **options).result()

    def serves_kafka(self, port):
        with socket.create_connection((self.address, port), 60) as link, suppress(ConnectionError):
            link.sendall(API_VERSIONS)
            return bool(link.recv(1))
        return False


@contextmanager
def running(directory, *flags):
    with Network(1) as network, (directory / "log").open("wb") as log:
        (space,) = network.spaces
        command = [*space.command, sys.executable, "-m", "sprawl.cli.node", "-kafkaPort=9092"]
        with (
            subprocess.Popen([*command, f"-dataDir={directory}", *flags], stderr=log) as process,
            ThreadPoolExecutor(1, initializer=space.enter) as own_thread,
        ):
            node = Node(space.address, directory / "log", own_thread)

            def is_ready():
                assert process.poll() is None, node.log.read_text()
                with suppress(httpx.TransportError):
                    return node.remote("GET", "/ready").is_success

            try:
                until(is_ready)
                yield node
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def default(tmp_path_factory):
    flags = ["-kafkaListeners=INHERITED://:9093,OWN://0.0.0.0:9094", "-sqsPort=9324"]
    flags += ["-httpHosts=listed.example.com,*.example.org", "-corsOrigins=https://app.example.com"]
    with running(tmp_path_factory.mktemp("default"), *flags) as node:
        assert node.local("POST", MESSAGES, content="first").is_success
        yield node


@pytest.fixture(scope="module")
def opened(tmp_path_factory):
    with running(tmp_path_factory.mktemp("opened"), "-httpAddr=0.0.0.0") as node:
        assert node.remote("POST", MESSAGES, content="first").is_success
        yield node


@pytest.mark.parametrize(
    ("method", "path", "options"),
    [
        ("GET", MESSAGES, {}),
        ("GET", MESSAGES, {"headers": {"Connection": "Upgrade", "Upgrade": "websocket"}}),
        ("GET", MESSAGES, {"headers": {"X-Forwarded-For": "127.0.0.1"}}),
        ("POST", MESSAGES, {"content": "second"}),
        ("POST", "/publish", {"json": {"topic": "t", "payload": "second"}}),
        ("PUT", "/v1/subscriptions/s", {"json": {"topics": ["t"]}}),
        ("GET", "/v1/topics", {}),
        ("GET", "/metrics", {"port": 8081}),
    ],
)
def test_another_host_is_rejected_by_default(default, method, path, options):
    response = default.remote(method, path, **options)
    assert response.status_code == 403
    assert "no authentication" in response.text and "-httpAddr=0.0.0.0" in response.text
    assert len(default.local("GET", MESSAGES).json()["messages"]) == 1


def test_probes_stay_open_without_the_problems_of_the_cluster(default):
    assert default.remote("GET", "/status").is_success
    for port in (8080, 8081):
        assert default.remote("GET", "/ready", port).is_success
        assert "problems" in default.local("GET", "/health", port).json()
        health = default.remote("GET", "/health", port)
        assert health.is_success and "problems" not in health.json()


def test_kafka_serves_another_host_only_on_a_listener_with_its_own_address(default):
    assert [default.serves_kafka(port) for port in (9092, 9093, 9094)] == [False, False, True]
    assert default.own_thread.submit(default.serves_kafka, 9092).result()
    until(lambda: "closing the Kafka connection" in default.log.read_text())


def test_http_address_opens_every_port(opened):
    assert opened.remote("GET", MESSAGES).json()["messages"]
    assert opened.remote("GET", "/metrics", 8081).is_success
    assert opened.serves_kafka(9092)


@pytest.mark.parametrize("flags", [[], ["-trustedProxies=192.0.2.1"]])
def test_a_token_without_tls_needs_an_address_or_a_proxy(tmp_path, flags):
    (tmp_path / "auth.conf").write_text(f"token root admin sha256={hash_token(TOKEN)}\n")
    token = {"Authorization": f"Bearer {TOKEN}"}
    with running(tmp_path, f"-authFile={tmp_path}/auth.conf", *flags) as node:
        assert node.local("GET", "/v1/topics", headers=token | PUBLIC_NAME).is_success
        response = node.remote("GET", "/v1/topics", headers=token)
        assert response.status_code == (200 if flags else 403)
        assert flags or "no TLS" in response.json()["detail"]
        assert not node.serves_kafka(9092)


@pytest.mark.parametrize(
    "host",
    [
        "localhost:8080",
        "[::1]:8080",
        "sprawl",
        "sprawl.prod.svc.cluster.local.",
        "host.docker.internal:8080",
        "Listed.Example.com:443",
        "a.b.example.org",
    ],
)
def test_private_and_listed_names_are_accepted(default, host):
    assert default.local("GET", MESSAGES, headers={"Host": host}).is_success


@pytest.mark.parametrize(
    "host", ["example.com", "localhost.example.com", "127.0.0.1.example.com", "notexample.org"]
)
def test_other_names_are_rejected_on_the_own_host(default, host):
    headers = {"Host": f"{host}:8080"}
    for path, port in ((MESSAGES, 8080), ("/v1/topics", 8080), ("/health", 8081)):
        response = default.local("GET", path, port, headers=headers)
        assert response.status_code == 403
        assert host in response.text and "-httpHosts" in response.text
    headers["Origin"] = f"http://{host}:8080"
    response = default.local("POST", MESSAGES, content="second", headers=headers)
    assert (response.status_code, response.json()["code"]) == (403, "foreign_origin")


def test_an_allowed_origin_may_use_any_name(default):
    headers = PUBLIC_NAME | {"Origin": "https://app.example.com"}
    assert default.local("GET", MESSAGES, headers=headers).is_success


def test_on_another_host_only_a_browser_needs_a_known_name(opened):
    assert opened.remote("POST", MESSAGES, content="x", headers=PUBLIC_NAME).is_success
    page = PUBLIC_NAME | {"Origin": f"http://{PUBLIC_NAME['Host']}"}
    assert opened.remote("POST", MESSAGES, content="x", headers=page).status_code == 403


def fill(node, topic):
    """Publish 20 messages with one key, and return the topic's path."""
    path = f"/v1/topics/{topic}"
    body = '{"key":"k","payload":"message"}\n' * 20
    headers = {"Content-Type": "application/x-ndjson"}
    assert node.remote("POST", f"{path}/messages", content=body, headers=headers).is_success
    return path


@pytest.mark.parametrize(
    ("topic", "change"),
    [
        ("count", {"retention": {"count": 19}}),
        ("bytes", {"retention": {"bytes": 100}}),
        ("age", {"retention": {"age_s": 60}}),
        ("policy", {"cleanup_policy": "compact"}),
        ("compaction", {"compaction": True}),
    ],
)
def test_a_change_that_removes_messages_is_host_only(opened, topic, change):
    path = fill(opened, topic)
    config = opened.remote("GET", path).json()["config"]
    for response in (
        opened.remote("PUT", path, json=change),
        opened.remote("PUT", f"{path}?dry_run=true", json=change),
        opened.local("PUT", path, json=change, headers={"X-Forwarded-For": "192.0.2.1"}),
    ):
        assert response.status_code == 403
        assert "would remove stored messages" in response.json()["detail"]
    assert opened.remote("GET", path).json()["config"] == config
    assert opened.remote("PUT", f"{path}-empty", json={}).is_success
    assert opened.remote("PUT", f"{path}-empty", json=change).is_success
    assert opened.local("PUT", path, json=change).is_success


def test_another_host_sets_limits_that_remove_nothing(opened):
    retention = {"count": 20, "bytes": 1 << 20, "age_s": 3_600, "acknowledged": True}
    assert opened.remote("PUT", fill(opened, "kept"), json={"retention": retention}).is_success


def test_a_kafka_config_that_removes_messages_is_host_only(opened):
    fill(opened, "configs")

    def set_age(milliseconds):
        config = {"name": "retention.ms", "config_operation": 0, "value": str(milliseconds)}
        resource = {"resource_type": 2, "resource_name": "configs", "configs": [config]}
        with Wire(9092, opened.address) as wire:
            return wire.call(44, 1, {"resources": [resource]}).responses[0]

    assert "would remove stored messages" in set_age(1_000).error_message
    assert set_age(86_400_000).error_code == 0
    assert opened.own_thread.submit(set_age, 1_000).result().error_code == 0


async def test_the_operator_lowers_a_limit_through_its_sidecar(opened, tmp_path):
    path = fill(opened, "declared")
    (tmp_path / "operator.sha256").write_text(hash_token(TOKEN))
    command = [sys.executable, "-m", "sprawl.operator.admin_proxy"]
    command += [opened.address, "8082", "8080", tmp_path]
    spec = {"ports": {"http": 8080, "admin": 8082}}
    cluster = SimpleNamespace(spec=spec, has_authentication=False, has_tls=False)

    def is_listening():
        with suppress(httpx.TransportError):
            return opened.remote("PUT", path, 8082).status_code == 401

    # A child process inherits the network namespace of its thread.
    with opened.own_thread.submit(subprocess.Popen, command).result() as sidecar:
        try:
            until(is_listening)
            async with aiohttp.ClientSession() as http:
                api = NodeApi(http, cluster, {"headers": {"Authorization": f"Bearer {TOKEN}"}})
                await api.request(opened.address, "PUT", path, {"retention": {"count": 1}})
        finally:
            sidecar.terminate()
    assert opened.remote("GET", path).json()["config"]["retention"]["count"] == 1


def test_the_sqs_port_serves_only_its_own_host_by_default(default):
    request = {"port": 9324, "json": {}, "headers": {"X-Amz-Target": "AmazonSQS.ListQueues"}}
    assert default.local("POST", "/", **request).is_success
    response = default.remote("POST", "/", **request)
    assert response.headers["x-amzn-query-error"] == "AccessDenied;Sender"
    assert "-httpAddr=0.0.0.0" in response.json()["message"]
