"""Startup and shutdown of a real node with its compiled components.

``tests/unit/cli`` covers startup errors, exit statuses and port conflicts in isolation.
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from socket import create_connection
from urllib.request import Request, urlopen

import pytest

from tests.support.nodes.launcher import Launcher, until_serving
from tests.support.ports import free_ports

START_S_MAX = 60
"""Timeout for each step. Startup takes under a second on an idle machine."""


@pytest.fixture
def launcher(tmp_path: Path) -> Iterator[Launcher]:
    launcher = Launcher(tmp_path, "-m", "sprawl.cli.node", PYTHONPATH=os.pathsep.join(sys.path))
    yield launcher
    launcher.close()


def get(port: int, path: str) -> dict[str, object]:
    with urlopen(f"http://127.0.0.1:{port}{path}", timeout=START_S_MAX) as response:
        members: dict[str, object] = json.load(response)
        return members


def test_node_with_readme_flags_serves_and_exits_0(launcher: Launcher) -> None:
    bind, http, health = free_ports(3)
    node = launcher.start(
        "-bindAddr=127.0.0.1",
        f"-bindPort={bind}",
        f"-httpPort={http}",
        SPRAWL_HEALTH_PORT=str(health),
    )
    until_serving(node, http, "/health")
    for port in (http, health):
        assert get(port, "/health")["status"] in ("ok", "warning")
        assert get(port, "/ready")["status"] == "ready"
    status = get(http, "/status")
    assert (status["http_port"], status["bind_port"]) == (http, bind)
    assert (status["health_port"], status["is_leader"]) == (health, True)

    publish = Request(f"http://127.0.0.1:{http}/publish", b'{"topic":"t","payload":"hello"}')
    with urlopen(publish, timeout=START_S_MAX) as response:
        receipt = json.load(response)
    assert receipt["durability"]["reached"] == "disk"
    (message,) = get(http, "/v1/topics/t/messages")["messages"]  # type: ignore[misc]
    assert message["payload"] == "hello"

    node.send_signal(signal.SIGTERM)
    _, err = node.communicate(timeout=START_S_MAX)
    assert node.returncode == 0
    assert f"HTTP server listening on 0.0.0.0:{http}\n" in err
    assert "Became leader for term 1" in err


@pytest.mark.long
def test_two_nodes_coexist_and_third_reports_port_owner(
    launcher: Launcher,
) -> None:
    ports = [free_ports(3) for _ in range(2)]
    nodes = [
        launcher.start(
            f"-bindPort={b}", f"-httpPort={h}", f"-healthPort={e}", "-httpAddr=127.0.0.1"
        )
        for b, h, e in ports
    ]
    for node, (_, http, _) in zip(nodes, ports, strict=True):
        until_serving(node, http, "/health")
    ids = {get(http, "/status")["node_id"] for _, http, _ in ports}
    assert len(ids) == 2

    _, _, taken = ports[0]
    third = launcher.start(f"-httpPort={taken}", "-httpAddr=127.0.0.1")
    _, err = third.communicate(timeout=START_S_MAX)
    assert third.returncode == 1
    owner = str(get(ports[0][1], "/status")["node_id"])[:8]
    assert err == (
        f"Failed to bind to port {taken}: address already in use; port {taken} is the health port "
        f"of node {owner} (pid {nodes[0].pid}); choose another with -httpPort\n"
    )


def test_failed_start_leaves_no_log_thread(tmp_path: Path) -> None:
    """A thread that returns from native code while the interpreter exits can crash the process."""
    program = (
        "import threading\n"
        "from sprawl.cli.node import main\n"
        "from sprawl.errors import StartError\n"
        "from sprawl.node.wiring import build\n"
        "def fail(*_): raise StartError('injected')\n"
        "build.build_delivery = fail\n"
        "print(main(), *(thread.name for thread in threading.enumerate()))"
    )
    launcher = Launcher(tmp_path, "-c", program, PYTHONPATH=os.pathsep.join(sys.path))
    bind, http = free_ports(2)
    argv = (f"-bindPort={bind}", f"-httpPort={http}", "-healthPort=0", "-httpAddr=127.0.0.1")
    try:
        status, out, err = launcher.run(*argv)
    finally:
        launcher.close()
    assert (status, out, err.splitlines()[-1]) == (0, "1 MainThread\n", "injected")


@pytest.mark.long
def test_node_id_survives_crash(launcher: Launcher) -> None:
    bind, http = free_ports(2)
    argv = (f"-bindPort={bind}", f"-httpPort={http}", "-healthPort=0", "-httpAddr=127.0.0.1")
    first = launcher.start(*argv)
    until_serving(first, http, "/health")
    node_id = get(http, "/status")["node_id"]
    first.kill()
    first.wait(START_S_MAX)
    second = launcher.start(*argv)
    until_serving(second, http, "/health")
    assert get(http, "/status")["node_id"] == node_id


def test_long_poll_does_not_delay_shutdown(launcher: Launcher) -> None:
    bind, http = free_ports(2)
    node = launcher.start(
        f"-bindPort={bind}",
        f"-httpPort={http}",
        "-healthPort=0",
        "-httpAddr=127.0.0.1",
        "-drainTimeout=1s",
    )
    until_serving(node, http, "/health")
    with urlopen(Request(f"http://127.0.0.1:{http}/publish", b'{"topic":"t","payload":"x"}')):
        pass
    stream = Request(
        f"http://127.0.0.1:{http}/v1/topics/t/messages", headers={"Accept": "text/event-stream"}
    )
    with urlopen(stream, timeout=START_S_MAX) as reader:
        assert reader.status == 200
        node.terminate()
        assert node.wait(START_S_MAX) == 0


def test_ndjson_stream_reports_progress_at_shutdown(launcher: Launcher) -> None:
    bind, http = free_ports(2)
    process = launcher.start(f"-bindPort={bind}", f"-httpPort={http}", "-httpAddr=127.0.0.1")
    until_serving(process, http, "/health")
    with (
        create_connection(("127.0.0.1", http), START_S_MAX) as client,
        client.makefile("rb") as response,
    ):
        client.sendall(
            b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nContent-Type: application/x-ndjson\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        line = b'{"payload":"x"}\n'
        client.sendall(b"%x\r\n%b\r\n" % (len(line), line))
        while b'"offset":0' not in response.readline():
            pass
        process.terminate()
        rest = response.read()
    assert b'"code":"draining"' in rest and b'"outcome":"none"' in rest
    assert rest.endswith(b"\r\n0\r\n\r\n")
    assert process.wait(START_S_MAX) == 0
