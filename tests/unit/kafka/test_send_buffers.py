"""Only a few sockets buffer a whole response, and a stalled one cannot pass its place on."""

import socket
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from sprawl.kafka.send_buffers import SOCKETS_MAX, SendBuffers
from sprawl.limits import KAFKA_WRITE_STALL_TIMEOUT_S, KERNEL_UNSENT_BYTES_MAX, MIB
from sprawl.system.portable import TCP_NOTSENT_LOWAT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems keep the limit")


@pytest.fixture
def connect():
    with ExitStack() as stack, socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX)

        def new_pair():
            client = stack.enter_context(socket.create_connection(listener.getsockname(), 60))
            server = stack.enter_context(listener.accept()[0])
            server.setblocking(False)
            return server, client

        yield new_pair


def is_enlarged(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) > KERNEL_UNSENT_BYTES_MAX


def fill(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * MIB)
    size = 0
    with suppress(BlockingIOError):
        while True:
            size += sock.send(bytes(MIB))
    return size


def read_all(sock):
    return sum(map(len, iter(lambda: sock.recv(MIB), b"")))


def count_free_places(buffers, connect):
    sockets = [connect()[0] for _ in range(SOCKETS_MAX)]
    for sock in sockets:
        buffers.enlarge(sock)
    count = sum(map(is_enlarged, sockets))
    for sock in sockets:
        buffers.forget(sock, is_aborted=False)
    return count


def test_only_drained_sockets_give_up_their_place(connect):
    buffers, sockets = SendBuffers(), [connect()[0] for _ in range(SOCKETS_MAX + 1)]
    for sock in sockets:
        buffers.enlarge(sock)
    assert list(map(is_enlarged, sockets)) == [True] * SOCKETS_MAX + [False]
    fill(sockets[0])
    buffers.shrink_drained(time.monotonic())
    assert list(map(is_enlarged, sockets)) == [True] + [False] * SOCKETS_MAX
    for sock in reversed(sockets):
        buffers.enlarge(sock)
    assert sum(map(is_enlarged, sockets)) == SOCKETS_MAX


@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_stalled_socket_is_reset_when_it_is_aborted(connect, is_stalled):
    buffers, (server, client) = SendBuffers(), connect()
    buffers.enlarge(server)
    if is_stalled:
        fill(server)
    buffers.forget(server, is_aborted=True)
    server.close()
    with pytest.raises(ConnectionResetError) if is_stalled else ExitStack():
        read_all(client)
    assert count_free_places(buffers, connect) == SOCKETS_MAX


@pytest.mark.parametrize("ending", ["read", "disconnect", "timeout", "shutdown"])
def test_a_closed_socket_keeps_its_place_while_it_has_unsent_responses(connect, ending):
    buffers, (server, client) = SendBuffers(), connect()
    buffers.enlarge(server)
    size = fill(server)
    buffers.forget(server, is_aborted=False)
    server.close()
    buffers.shrink_drained(time.monotonic())
    assert count_free_places(buffers, connect) == SOCKETS_MAX - 1
    if ending == "timeout":
        buffers.shrink_drained(time.monotonic() + KAFKA_WRITE_STALL_TIMEOUT_S)
        with pytest.raises(ConnectionResetError):
            read_all(client)
    elif ending == "disconnect":
        client.close()
    else:
        if ending == "shutdown":
            buffers.close()
        assert read_all(client) == size
    buffers.shrink_drained(time.monotonic())
    assert count_free_places(buffers, connect) == SOCKETS_MAX
