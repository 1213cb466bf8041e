"""Port binding, and errors that identify the owner of a port in use."""

import json
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from sprawl.errors import StartError
from sprawl.limits import KERNEL_UNSENT_BYTES_MAX
from sprawl.node.network.ports import Ports, bind_ports
from sprawl.settings import load, parse_flags
from sprawl.system.portable import TCP_NOTSENT_LOWAT
from tests.support.ports import free_ports


def bound_ports(bind: int, http: int, health: int | None) -> Ports:
    argv = [f"-bindPort={bind}", f"-httpPort={http}"]
    argv += ["-httpAddr=127.0.0.1", "-bindAddr=127.0.0.1"]
    argv += [] if health is None else [f"-healthPort={health}"]
    return bind_ports(load(parse_flags(argv), {}).settings)


def bind_error(bind: int, http: int, health: int) -> str:
    with pytest.raises(StartError) as caught:
        bound_ports(bind, http, health).close()
    assert "\n" not in caught.value.detail
    return caught.value.detail


@contextmanager
def serving(port: int, status: dict[str, object]) -> Iterator[None]:
    """Serve ``status`` in response to every request on the port."""
    server = socket.create_server(("127.0.0.1", port))
    body = json.dumps(status).encode()
    head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % len(body)

    def serve() -> None:
        while True:
            try:
                link, _ = server.accept()
            except OSError:
                return
            with link:
                link.recv(65_536)
                link.sendall(head + body)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        server.shutdown(socket.SHUT_RDWR)
        server.close()
        thread.join(5)


def test_connections_inherit_the_unsent_bytes_limit() -> None:
    bind, http, health = free_ports(3)
    ports = bound_ports(bind, http, health)
    (listening,) = ports.http
    listening.settimeout(10)
    with socket.create_connection(("127.0.0.1", http)), listening.accept()[0] as served:
        unsent_max = served.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)
    ports.close()
    assert unsent_max == KERNEL_UNSENT_BYTES_MAX


def test_ports_listen_and_are_free_again_after_close() -> None:
    bind, http, health = free_ports(3)
    for _ in range(2):
        ports = bound_ports(bind, http, health)
        assert (ports.http_port, ports.health_port, ports.warnings) == (http, health, [])
        socket.create_connection(("127.0.0.1", http), 1).close()
        ports.close()


def test_unresolvable_advertised_address_is_rejected() -> None:
    bind, http = free_ports(2)
    argv = [f"-bindPort={bind}", f"-httpPort={http}", "-advertiseAddr=nowhere.invalid"]
    with pytest.raises(StartError) as caught:
        bind_ports(load(parse_flags(argv), {}).settings)
    assert caught.value.detail.startswith("-advertiseAddr=nowhere.invalid has no address: ")
    assert "\n" not in caught.value.detail
    bound_ports(bind, http, None).close()


def test_the_system_may_choose_the_http_port() -> None:
    (bind,) = free_ports(1)
    ports = bound_ports(bind, 0, 0)
    assert ports.http_port > 0
    assert ports.health_port == 0
    ports.close()


@pytest.mark.medium
def test_the_cluster_port_is_taken_on_udp_and_tcp() -> None:
    bind, http, other = free_ports(3)
    ports = bound_ports(bind, http, 0)
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as rival, pytest.raises(OSError, match="in use"):
            rival.bind(("127.0.0.1", bind))
    line = bind_error(bind, other, 0)
    assert line.startswith(f"Failed to bind to port {bind}: address already in use; ")
    assert line.endswith("choose another with -bindPort")
    ports.close()


@pytest.mark.medium
def test_bind_failure_releases_the_other_ports() -> None:
    bind, http, health = free_ports(3)
    with socket.create_server(("127.0.0.1", health)):
        bind_error(bind, http, health)
    bound_ports(bind, http, health).close()


@pytest.mark.parametrize("role", ["HTTP", "health", "cluster"])
def test_a_port_held_by_a_node_names_it(role: str) -> None:
    bind, _, port = free_ports(3)
    names = {"HTTP": "http_port", "health": "health_port", "cluster": "bind_port"}
    status: dict[str, object] = {"node_id": "ab12cd34-and-more", names[role]: port}
    with serving(port, status):
        line = bind_error(bind, port, 0)
    assert line == (
        f"Failed to bind to port {port}: address already in use; port {port} is the {role} port "
        f"of node ab12cd34 (pid {os.getpid()}); choose another with -httpPort"
    )


@pytest.mark.medium
def test_cluster_port_is_identified_in_any_probe_order() -> None:
    bind, http, health = free_ports(3)
    short: dict[str, object] = {"node_id": "ab12cd34-and-more"}
    known = short | {"http_port": http, "bind_port": bind}
    with socket.socket() as cluster:
        cluster.bind(("127.0.0.1", bind))
        cluster.listen()
        with serving(health, short):
            for _ in range(2):
                assert f"port {bind} is the cluster port of node ab12cd34 " in bind_error(
                    bind, bind, 0
                )
                with serving(http, known):
                    line = bind_error(bind, bind, 0)
                assert f"port {bind} is the cluster port of node ab12cd34 " in line
                assert f"port {health} is the health port " in bind_error(bind, health, 0)


def test_response_of_the_port_owner_is_escaped() -> None:
    bind, _, port = free_ports(3)
    with serving(port, {"node_id": "\x1b[31m\nx", "http_port": port}):
        line = bind_error(bind, port, 0)
    assert "\x1b" not in line
    assert "\n" not in line


@pytest.mark.medium
def test_a_port_held_by_something_else_names_the_process() -> None:
    bind, _, port = free_ports(3)
    with socket.create_server(("127.0.0.1", port)):
        line = bind_error(bind, port, 0)
    assert f"it is held by process {os.getpid()} (" in line
    assert line.endswith("choose another with -httpPort")


def test_busy_default_health_port_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    bind, http = free_ports(2)
    settings = load(
        parse_flags([f"-bindPort={bind}", f"-httpPort={http}", "-httpAddr=127.0.0.1"]), {}
    ).settings
    with socket.create_server(("127.0.0.1", 0)) as rival:
        monkeypatch.setitem(vars(settings), "health_port", rival.getsockname()[1])
        ports = bind_ports(settings)
    (warning,) = ports.warnings
    assert "running without a health port" in warning
    assert ports.health_port == 0
    ports.close()


def test_explicit_health_port_must_differ_from_the_http_port() -> None:
    bind, http = free_ports(2)
    assert "it is this node's HTTP port" in bind_error(bind, http, http)


def test_the_default_health_port_makes_way_for_the_http_port() -> None:
    (bind,) = free_ports(1)
    settings = load(parse_flags([f"-bindPort={bind}", "-httpPort=8081"]), {}).settings
    try:
        ports = bind_ports(settings)
    except StartError:
        pytest.skip("port 8081 is taken on this machine")
    assert ports.http_port == 8081
    assert "it is this node's HTTP port; running without a health port" in ports.warnings[0]
    ports.close()


def test_non_local_address_error_names_the_flag() -> None:
    (bind,) = free_ports(1)
    settings = load(parse_flags([f"-bindPort={bind}", "-httpAddr=192.0.2.1"]), {}).settings
    with pytest.raises(StartError, match=r"192\.0\.2\.1 port 8080: .*; -httpAddr must name"):
        bind_ports(settings)


def test_unresolvable_address_error_names_the_flag() -> None:
    (bind,) = free_ports(1)
    settings = load(parse_flags([f"-bindPort={bind}", "-httpAddr=no.such.invalid"]), {}).settings
    with pytest.raises(StartError, match=r"Failed to bind to no\.such\.invalid: .*-httpAddr"):
        bind_ports(settings)
