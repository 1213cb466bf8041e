"""Only a few sockets buffer a whole response, and a stalled one cannot pass its place on."""

import socket
import sys
from contextlib import ExitStack, suppress

import pytest

from sprawl.kafka.send_buffers import SOCKETS_MAX, SendBuffers
from sprawl.limits import KERNEL_UNSENT_BYTES_MAX, MIB
from sprawl.portable import TCP_NOTSENT_LOWAT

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
    with suppress(BlockingIOError):
        while True:
            sock.send(bytes(MIB))


def test_only_drained_sockets_give_up_their_place(connect):
    buffers, sockets = SendBuffers(), [connect()[0] for _ in range(SOCKETS_MAX + 1)]
    for sock in sockets:
        buffers.enlarge(sock)
    assert list(map(is_enlarged, sockets)) == [True] * SOCKETS_MAX + [False]
    fill(sockets[0])
    buffers.shrink_drained()
    assert list(map(is_enlarged, sockets)) == [True] + [False] * SOCKETS_MAX
    for sock in reversed(sockets):
        buffers.enlarge(sock)
    assert sum(map(is_enlarged, sockets)) == SOCKETS_MAX


@pytest.mark.parametrize("is_stalled", [False, True])
def test_a_stalled_socket_is_reset_when_it_closes(connect, is_stalled):
    buffers, (server, client) = SendBuffers(), connect()
    buffers.enlarge(server)
    if is_stalled:
        fill(server)
    buffers.forget(server)
    server.close()
    with pytest.raises(ConnectionResetError) if is_stalled else ExitStack():
        while client.recv(MIB):
            pass
