"""The Python client, sprawlctl, the Celery transport and webhooks use an HTTP proxy on request."""

import os
import pickle
import socket
import subprocess
import sys

import pytest
from kombu import Connection

import sprawl.celery  # noqa: F401 - registers the transport
from sprawl.client import Client, sync
from sprawl.client.address import parse
from sprawl.client.blocking_http import BlockingConnection
from sprawl.client.credentials import resolve_credentials
from sprawl.client.http import Request
from sprawl.delivery.push.connector import Connector
from sprawl.delivery.push.target import read_target
from sprawl.errors import ConnectionFailed, InvalidRequest
from tests.support.api.calls import call
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Authority, Receiver
from tests.support.programs.tinyproxy import PASSWORD, run_tinyproxy
from tests.support.security.tls import TlsNode

pytestmark = [pytest.mark.needs("tinyproxy"), pytest.mark.medium]


@pytest.fixture
def proxy(tmp_path):
    with run_tinyproxy(tmp_path) as running:
        yield running


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


async def test_clients_verify_the_node_through_the_proxy(proxy, tmp_path):
    with TlsNode(tmp_path) as node:
        node.start()
        async with Client(node.url, ca_file=node.ca.file, proxy=proxy.url) as client:
            await client.publish("t", "a")
            assert [message.text async for message in client.read("t", follow=False)] == ["a"]
        assert set(proxy.tunnels) == {f"127.0.0.1:{node.port}"}
        before = len(proxy.tunnels)
        address = parse(node.url, resolve_credentials(ca_file=node.ca.file, proxy=proxy.url))
        connection = BlockingConnection(address, 60)
        assert connection.exchange(Request("GET", "/v1/topics/t").encode(address), 60).status == 200
        connection.close()
        assert len(proxy.tunnels) == before + 1
        async with Client(node.url, proxy=proxy.url) as client:
            with pytest.raises(ConnectionFailed, match="cannot verify the certificate"):
                await client.publish("t", "b")


def test_variable_applies_to_from_env_and_survives_pickling(node, proxy, monkeypatch):
    monkeypatch.setenv("SPRAWL_PROXY", proxy.url)
    with sync.Client.from_env(urls=node.url) as client, pickle.loads(pickle.dumps(client)) as copy:
        copy.get("/v1/whoami")
    assert proxy.tunnels


def test_the_variable_for_plain_http_is_only_mentioned(node, proxy, closed_port, monkeypatch):
    monkeypatch.setenv("HTTP_PROXY", proxy.url)
    with sync.Client.from_env(urls=node.url) as client:
        client.get("/v1/whoami")
    with (
        sync.Client(f"http://127.0.0.1:{closed_port}", tries_max=1) as client,
        pytest.raises(ConnectionFailed, match=r"_PROXY is ignored.*SPRAWL_PROXY") as failed,
    ):
        client.get("/v1/whoami")
    assert not proxy.tunnels and PASSWORD not in str(failed.value)


def test_errors_name_the_proxy_without_its_password(node, proxy, closed_port):
    for url, cause in (
        (proxy.url.replace(PASSWORD, "wrong"), "check its user name and password"),
        (f"me:wrong@127.0.0.1:{closed_port}", "connection refused"),
    ):
        with (
            sync.Client(node.url, proxy=url, tries_max=1) as client,
            pytest.raises(ConnectionFailed, match=f"the proxy http://127.*{cause}") as failed,
        ):
            client.get("/v1/whoami")
        assert "wrong" not in str(failed.value) and failed.value.outcome == "none"
    for url in ("socks5://me:wrong@proxy", "http://me:wrong", "me:wrong@proxy/path", "proxy:0"):
        with pytest.raises(InvalidRequest, match="the proxy is not a URL") as invalid:
            sync.Client(node.url, proxy=url)
        assert "wrong" not in str(invalid.value)


@pytest.mark.long
def test_sprawlctl_saves_the_proxy_in_a_context(node, proxy, tmp_path):
    def run(*arguments):
        command = [f"{sys.prefix}/bin/sprawlctl", *arguments]
        environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path)}
        return subprocess.check_output(command, env=environment, text=True, timeout=60)

    run("context", "save", "office", "-n", node.url, "--proxy", proxy.url)
    shown = run("context", "show", "office")
    assert proxy.url.rpartition("@")[2] in shown and PASSWORD not in shown
    run("topic", "list", "--context", "office")
    assert proxy.tunnels


def test_celery_transport_has_a_proxy_option(node, proxy):
    url = node.url.replace("http", "sprawl") + "/proxied"
    with (
        Connection(url, transport_options={"proxy": proxy.url}) as connection,
        connection.SimpleQueue("jobs") as queue,
    ):
        queue.put("job")
        message = queue.get(timeout=60)
        message.ack()
    assert message.payload == "job" and proxy.tunnels


def test_webhook_is_sent_through_the_proxy(start, proxy, tmp_path):
    authority = Authority(tmp_path)
    node = start(
        SPRAWL_PUSH_PROXY=proxy.url,
        SPRAWL_PUSH_ALLOW="localhost",
        SSL_CERT_FILE=str(authority.path),
    )
    with Receiver(lambda _: OK, authority.serve("localhost")) as receiver:
        push = {"url": receiver.url("localhost")}
        call(node, "PUT", "subscriptions/hook", topics=["jobs"], push=push)
        with sync.Client(node.url) as client:
            client.publish("jobs", "job")
            until(lambda: receiver.texts == ["job"])
            with pytest.raises(InvalidRequest, match="pushAllow does not name its host"):
                client.subscriptions().put("other", topics=["jobs"], push={"url": receiver.url()})
    assert proxy.tunnels == [f"localhost:{receiver.port}"]
    assert PASSWORD not in node.log.read_text()


async def test_proxy_gets_only_checked_addresses(proxy):
    addresses = ["127.0.0.1"]

    async def resolve(host, port):
        return addresses

    connector = Connector(["127.0.0.1"], proxy_url=proxy.url, resolve=resolve)
    with Receiver(lambda _: OK) as receiver:
        target = read_target(receiver.url("hook.test"))
        (await connector.connect(target)).close()
        addresses[0] = "127.0.0.2"
        with pytest.raises(InvalidRequest):
            await connector.connect(target)
    assert proxy.tunnels == [f"127.0.0.1:{receiver.port}"]
