"""Which hosts and host names a node serves while it lacks authentication or TLS."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from sprawl.security.rules import hash_token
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
    flags = ["-kafkaListeners=INHERITED://:9093,OWN://0.0.0.0:9094"]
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
