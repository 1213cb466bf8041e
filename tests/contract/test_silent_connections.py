"""Clients that stay silent, or keep sending a rejected body, do not affect others."""

import socket
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from sprawl import limits
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_socket import Wire
from tests.support.kafka.wire import METADATA, frame
from tests.support.kafka.wire import Wire as KafkaWire
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.security.tls import TlsNode, returns_ok

OVERSIZE = bytes(limits.BODY_BYTES_MAX + limits.MIB)
PUBLISH = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\n"


def start(stack, folder, *flags, **settings):
    (port,) = free_ports(1)
    node = RunningNode(folder, f"-kafkaPort={port}", *flags, **settings).start()
    stack.callback(node.close)
    node.kafka_port = port
    return node


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with ExitStack() as opened:
        node = start(opened, tmp_path_factory.mktemp("silent"))
        yield node
    assert " ERROR " not in node.log, node.log


def status_of(connection, method, path, body):
    try:
        connection.request(method, path, body)
        return connection.getresponse().status
    finally:
        connection.close()


@pytest.mark.medium
@pytest.mark.parametrize("sent", [b"", b"GET /rea", b"GET /ready HTTP/1.1\r\nHost: node\r\n\r\n"])
def test_the_health_port_serves_probes_at_its_limit(shared, stack, sent):
    for _ in range(limits.HEALTH_CONNECTIONS_MAX + 20):
        (wire := stack.enter_context(Wire(shared.health_port))).send(sent)
        if sent.endswith(b"\n"):
            assert wire.answer().status == 200
    assert returns_ok(shared.health_port, "/ready")


@pytest.mark.medium
@pytest.mark.parametrize("path", ["/v1/topics/t/messages", "/publish", "/consumer-groups"])
@pytest.mark.parametrize("is_chunked", [False, True])
def test_an_oversize_body_gets_its_response(shared, path, is_chunked):
    body = iter([OVERSIZE] * 2) if is_chunked else OVERSIZE
    assert status_of(HTTPConnection("127.0.0.1", shared.port, 60), "POST", path, body) == 413


def test_an_oversize_body_gets_its_response_through_tls_and_cors(tmp_path):
    with TlsNode(tmp_path, SPRAWL_CORS_ORIGINS="https://app.example") as node:
        node.start()
        connection = HTTPSConnection("127.0.0.1", node.port, timeout=60, context=node.ca.context())
        assert status_of(connection, "POST", "/v1/topics/t/messages", OVERSIZE) == 413


def test_all_ports_use_tcp_keepalive(shared, stack):
    def has_keepalive_timer(port, peer):
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        ends = [f"0100007F:{port:04X}", f"0100007F:{peer:04X}"]
        return any(row[1:3] == ends and row[5].startswith("02:") for row in rows)

    for port in (shared.port, shared.health_port, shared.kafka_port, shared.bind_port):
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        ends = port, client.getsockname()[1]
        until(lambda ends=ends: has_keepalive_timer(*ends), f"port {port} uses keepalive")


@pytest.mark.long
def test_silent_and_stalled_connections_are_closed(shared, stack):
    ports = shared.port, shared.health_port, shared.kafka_port, shared.bind_port
    silent = [stack.enter_context(Wire(port, timeout_s=120)) for port in ports]
    lines = PUBLISH + b"Content-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
    line = b'{"payload":"' + b"x" * (limits.BUFFERED_BYTES_MAX // 7)
    idle, *stalled = (stack.enter_context(Wire(shared.port, timeout_s=120)) for _ in range(5))
    idle.send(lines)
    for wire in stalled:
        wire.send(lines + b"%x\r\n%b\r\n" % (len(line), line))
    for wire in (*silent, stalled[0]):
        assert b"receipt" not in wire.rest()
    idle.send(b'10\r\n{"payload":"x"}\n\r\n0\r\n\r\n')
    assert b'"offset"' in idle.answer().body


@pytest.mark.long
def test_a_slow_kafka_request_is_closed_while_memory_is_short(tmp_path, stack):
    node, size = start(stack, tmp_path), limits.BUFFERED_BYTES_MAX // 8
    wires = [stack.enter_context(Wire(node.kafka_port)) for _ in range(3)]
    for wire in wires:
        assert wire.send((size + limits.MIB).to_bytes(4) + METADATA.to_bytes(2) + bytes(size))
    until(lambda: not all(wire.send(b"x") for wire in wires), "a connection is closed")
    until(lambda: "timed out waiting for the rest of a request" in node.log)


@pytest.mark.long
def test_idle_connections_make_room_at_the_limit(tmp_path, stack):
    node = start(stack, tmp_path, SPRAWL_CONNECTIONS_MAX="3")

    def publish():
        wire = stack.enter_context(Wire(node.port))
        wire.send(PUBLISH + b"Content-Length: 1\r\n\r\nx")
        return wire.answer().status == 201

    stream = stack.enter_context(Wire(node.port))
    stream.send(
        b"GET /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nAccept: text/event-stream\r\n\r\n"
    )
    kafka = stack.enter_context(KafkaWire(node.kafka_port))
    kafka.metadata()
    until(publish, "the last connection is admitted")
    assert not publish()

    def is_admitted():
        with Wire(node.port) as wire:
            wire.send(PUBLISH + b"Content-Length: 4\r\n\r\nlate")
            return wire.answer().status == 201

    until(is_admitted, "an idle connection is evicted")
    assert kafka.is_closed()
    assert stream.until(b"late").endswith(b"late")


@pytest.mark.long
def test_a_stalled_kafka_request_makes_room_at_the_limit(tmp_path, stack):
    node = start(stack, tmp_path, SPRAWL_CONNECTIONS_MAX="3")

    def stall():
        wire = stack.enter_context(KafkaWire(node.kafka_port))
        wire.socket.sendall(frame(METADATA, 9, {}) + b"\0")
        return not wire.is_closed()

    def is_admitted():
        with Wire(node.port) as wire:
            wire.send(PUBLISH + b"Content-Length: 1\r\n\r\nx")
            return wire.answer().status == 201

    for _ in range(3):
        until(stall, "a Kafka connection is admitted")
    until(is_admitted, "a stalled connection is evicted")
