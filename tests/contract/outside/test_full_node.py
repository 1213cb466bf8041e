"""At its connection limit, a node serves only health probes."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from sprawl.limits import HEAD_BYTES_MAX, RESERVE_CONNECTIONS_MAX
from sprawl.security.connection_limits import BUSY_RESPONSE
from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_socket import Answer, Wire
from tests.support.polling import until

PROBE = b"GET /status HTTP/1.1\r\nHost: node\r\nUser-Agent: kube-probe/1.37\r\n\r\n"
PUBLISH = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\nContent-Length: 1\r\n\r\nx"
READ = b"GET /v1/topics/t HTTP/1.1\r\nHost: node\r\n\r\n"

Full = tuple[RunningNode, Wire]


def response_to(wire: Wire, request: bytes) -> Answer:
    wire.send(request)
    response = wire.answer()
    assert response is not None
    return response


@pytest.fixture(params=["SPRAWL_CONNECTIONS_MAX", "SPRAWL_CONNECTIONS_PER_ADDRESS_MAX"])
def full(request: pytest.FixtureRequest, start_node: StartNode) -> Iterator[Full]:
    """Yield a node and the single connection that it allows."""
    node = start_node(**{request.param: "1"})
    with ExitStack() as stack:
        tried: list[Wire] = []

        def is_admitted() -> bool:
            tried.append(stack.enter_context(Wire(node.port)))
            return response_to(tried[-1], READ).status == 404

        until(is_admitted, "the startup probe's connection is closed")
        yield node, tried[-1]
    assert " ERROR " not in node.log, node.log


@pytest.mark.long
def test_probe_gets_only_the_status(full: Full) -> None:
    node, admitted = full
    with Wire(node.port) as probe:
        response = response_to(probe, PROBE + PUBLISH)
        assert probe.rest() == b""
    assert (response.status, response.body) == (200, response_to(admitted, PROBE).body)
    assert response_to(admitted, READ).status == 404


@pytest.mark.long
def test_other_requests_are_rejected(full: Full) -> None:
    node, _ = full
    endless = PROBE[:-4].ljust(HEAD_BYTES_MAX, b"x")
    for request in (PUBLISH, READ, PROBE.replace(b"status", b"statuses"), endless, PROBE[:-1], b""):
        with Wire(node.port) as wire:
            wire.send(request)
            assert wire.rest() == BUSY_RESPONSE


@pytest.mark.long
def test_idle_connections_do_not_block_probes(full: Full) -> None:
    node, _ = full
    with ExitStack() as stack:
        silent = [stack.enter_context(Wire(node.port)) for _ in range(3 * RESERVE_CONNECTIONS_MAX)]
        probe = stack.enter_context(Wire(node.port))
        assert response_to(probe, PROBE).status == 200
        # The oldest connections were evicted before their timeout.
        for wire in silent[:-RESERVE_CONNECTIONS_MAX]:
            wire.socket.setblocking(False)
            assert wire.socket.recv(len(BUSY_RESPONSE)) == BUSY_RESPONSE
        assert node.stop() == 0
        assert silent[-1].rest() == BUSY_RESPONSE


@pytest.mark.long
def test_reconnecting_clients_do_not_evict_probes_from_other_addresses(full: Full) -> None:
    node, _ = full
    with ExitStack() as stack:
        place = "127.0.0.1", node.port
        probe = stack.enter_context(socket.create_connection(place, 60, ("127.0.0.2", 0)))
        others = [stack.enter_context(Wire(node.port)) for _ in range(2 * RESERVE_CONNECTIONS_MAX)]
        assert others[0].rest() == BUSY_RESPONSE
        probe.sendall(PROBE)
        assert probe.recv(12) == b"HTTP/1.1 200"
