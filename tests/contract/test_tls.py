"""The HTTPS port of a real node, and the client's TLS options."""

import asyncio
import contextlib
import os
import pickle
import socket
import ssl

import httpx
import pytest
from websockets.asyncio.client import connect as websocket

from sprawl.client import Client, pool, sync
from sprawl.errors import ConnectionFailed, InvalidRequest, NotAllowed
from sprawl.limits import RESERVE_CONNECTIONS_MAX
from sprawl.node.network.port_owner import owner_line
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.api.raw_http import request
from tests.support.polling import until
from tests.support.security.tls import Authority, TlsNode


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with TlsNode(tmp_path_factory.mktemp("tls")) as node:
        node.start()
        yield node
        with node.connect_tcp(), node.connect():
            assert node.stop() == 0
        log = node.log.read_text()
        assert "Traceback" not in log and "shutdown timed out" not in log


@pytest.fixture
def attempts(monkeypatch):
    """Record the URL of each connection that a client opens."""
    urls, connect = [], pool.connect
    monkeypatch.setattr(
        pool, "connect", lambda address: urls.append(address.url) or connect(address)
    )
    return urls


def read_all(connection):
    return b"".join(iter(lambda: connection.recv(1 << 16), b""))


async def test_publish_reaches_sse_and_websocket_readers(server):
    """The blocking WebSocket client uses its TLS socket from two threads, which is not safe."""
    path = "/v1/topics/live/messages"
    with server.http() as http:
        http.post(path, content="first").raise_for_status()
        url = f"wss://127.0.0.1:{server.port}{path}?from=latest"
        async with websocket(url, ssl=server.ca.context(), proxy=None) as frames:
            accept = {"Accept": "text/event-stream"}
            with http.stream("GET", f"{path}?from=latest", headers=accept) as events:
                http.post(path, content="second").raise_for_status()
                lines = events.iter_lines()
                assert "second" in next(line for line in lines if line.startswith("data"))
            await frames.send('{"credit":{"messages":1}}')
            assert "second" in await asyncio.wait_for(frames.recv(), 60)
        assert http.get("/v1/cluster").json()["members"][0]["url"] == server.url


@pytest.mark.medium
def test_large_messages_survive_record_boundaries_and_backpressure(server):
    payloads = [os.urandom(size) for size in (1, 16_383, 16_384, 16_385, *[900_000] * 12)]
    with (
        sync.Client(server.url, ca_file=server.ca.file) as original,
        pickle.loads(pickle.dumps(original)) as client,
    ):
        for payload in payloads:
            client.publish("large", payload)
        assert [message.data for message in client.read("large", follow=False)] == payloads
    with server.connect() as connection:
        page = request(
            "GET", "/v1/topics/large/messages?from=earliest", Accept="application/x-sprawl-batch"
        )
        connection.sendall(page * 20 + request("GET", "/status", Connection="close"))
        assert read_all(connection).count(payloads[4]) == 20


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_pipelined_records_and_half_close_end_with_close_notify(server, version):
    context = server.ca.context()
    context.maximum_version = version
    with server.connect(context) as connection:
        for byte in request("POST", "/v1/topics/pipe/messages", b"x") * 5:
            connection.sendall(bytes([byte]))
        socket.socket.shutdown(connection, socket.SHUT_WR)
        assert read_all(connection).count(b"HTTP/1.1 201") == 5


def test_port_conflict_names_the_https_port(server):
    until(lambda: "is the HTTPS port of node" in owner_line(server.port, "-httpPort"))


def test_close_notify_is_returned(server):
    with server.connect() as connection:
        assert connection.unwrap().recv(1) == b""


def test_corrupt_record_closes_only_its_connection(server):
    with server.connect() as connection:
        os.write(connection.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises((ssl.SSLError, ConnectionError)):
            connection.recv(1)
    with server.http() as http:
        assert http.get("/status").status_code == 200


async def test_wrong_scheme_is_explained(server, attempts):
    async with Client(f"http://127.0.0.1:{server.port}") as client:
        with pytest.raises(InvalidRequest, match="use an https:// URL"):
            await client.publish("t", "x")
    async with Client(f"https://127.0.0.1:{server._health_port}") as client:
        with pytest.raises(ConnectionFailed, match="did not respond with TLS"):
            await client.publish("t", "x")
    assert len(attempts) == 2


async def test_certificate_failure_fails_over_but_is_not_retried(server, attempts):
    async with Client(server.url, token="hunter2") as client:
        with pytest.raises(ConnectionFailed, match=r"cannot verify.*ca_file") as caught:
            await client.publish("t", "x")
        assert "hunter2" not in repr((caught.value, client.addresses, vars(client)))
    assert (caught.value.code, caught.value.outcome) == ("tls_failed", "none")
    wrong_name = f"https://localhost:{server.port}"
    async with Client([wrong_name, server.url], ca_file=server.ca.file) as client:
        await client.publish("t", "x")
    assert attempts == [server.url, wrong_name, server.url]


@pytest.mark.medium
def test_renewal_keeps_connections_and_the_last_good_pair(server):
    def served_name():
        with server.connect() as connection:
            return connection.getpeercert()["subject"][0][0][1]

    cert, key = server.ca.issue("renewed")
    with server.connect() as old:
        cert.replace(server.cert)
        until(lambda: "keeping the previous TLS certificate" in server.log.read_text())
        assert served_name() == "server"
        key.replace(server.key)
        until(lambda: served_name() == "renewed")
        old.sendall(request("GET", "/status", Connection="close"))
        assert read_all(old).startswith(b"HTTP/1.1 200")


def test_client_certificate_is_required_without_an_auth_file(tmp_path, attempts):
    clients = Authority(tmp_path, "clients")
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=clients.file) as node:
        node.start()

        def publish(cert=None, key=None):
            with sync.Client(
                node.url, ca_file=node.ca.file, cert_file=cert, key_file=key
            ) as client:
                return client.publish("t", "x")

        with pytest.raises(ConnectionFailed, match="requires a client certificate"):
            publish()
        for pair in (node.ca.issue("stranger"), clients.issue("expired", age_days=40)):
            with pytest.raises(ConnectionFailed, match="rejected the client certificate"):
                publish(*pair)
        assert publish(*clients.issue("app")).offset == 0
        assert len(attempts) == 4


@pytest.mark.medium
def test_expiring_client_certificate_is_reported_until_it_is_renewed(tmp_path):
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=tmp_path / "ca.crt") as node:
        node.start()

        def is_reported(name, age_days=0):
            context = node.ca.context()
            context.load_cert_chain(*node.ca.issue(name, age_days=age_days))
            with httpx.Client(base_url=node.url, verify=context, timeout=60) as https:
                problems = https.get("/v1/cluster?load=true").json()["problems"]
            return "client_certificate_expiring" in {one["code"] for one in problems}

        assert not is_reported("billing")
        until(lambda: is_reported("billing", age_days=27))
        until(lambda: "client certificate 'billing' expires at" in node.log.read_text())
        assert is_reported("another")
        until(lambda: not is_reported("billing"))


@pytest.mark.medium
def test_certificate_or_token_selects_the_rights(tmp_path):
    (rules := tmp_path / "auth.conf").write_text("certificate app publish=a\n")
    token = create_token(rules, Principal(name="other", publish=("b",)))
    clients = Authority(tmp_path, "clients")
    with TlsNode(tmp_path, SPRAWL_TLS_CLIENT_CA=clients.file, SPRAWL_AUTH_FILE=rules) as node:
        node.start()

        def status(topic, cert=None, key=None, token=None):
            with sync.Client(
                node.url, token=token, ca_file=node.ca.file, cert_file=cert, key_file=key
            ) as client:
                try:
                    client.publish(topic, "x")
                except NotAllowed as error:
                    return error.status
            return 201

        assert [status(topic, *clients.issue("app")) for topic in "ab"] == [201, 403]
        assert [status(topic, token=token) for topic in "ab"] == [403, 201]
        assert [status("a"), status("a", *clients.issue("unknown"))] == [401, 401]
        assert node.stop() == 0
        assert node.log.read_text().count("outcome=denied") == 4, "a denial was retried"


def test_handshakes_count_against_the_connection_limit(tmp_path):
    with TlsNode(tmp_path, SPRAWL_CONNECTIONS_MAX=2) as node, node.http() as http:
        node.start()
        with contextlib.ExitStack() as stack:
            idle = [
                stack.enter_context(node.connect_tcp()) for _ in range(2 + RESERVE_CONNECTIONS_MAX)
            ]
            assert http.get("/v1/topics").json()["code"] == "busy"
            assert http.get("/status").status_code == 200
            assert idle[2].recv(1) == b""
        until(lambda: http.get("/v1/topics").status_code == httpx.codes.OK)
