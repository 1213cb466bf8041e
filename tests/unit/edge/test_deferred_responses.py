"""Small responses wait for the end of the tick, and still precede any later write or close."""

import asyncio
import ssl
from contextlib import suppress
from types import SimpleNamespace

import pytest

from sprawl._hot.listener import Listener
from sprawl._hot.timing import NodeTime
from sprawl._hot.tls import TlsConnection
from sprawl._native import Engine
from sprawl.security.connection_limits import ConnectionCaps
from tests.support.fakes.http_client import Client
from tests.support.security.tls import Authority

PUBLISH = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx"


@pytest.fixture
async def listener():
    engine = Engine(
        memory_bytes_max=1 << 22,
        chunk_bytes=1 << 16,
        dedup_keys_max=100,
        topics_max=10,
        seed=1,
        node_id="n",
    )
    host = SimpleNamespace(disconnected=lambda _: None)
    loop = asyncio.get_running_loop()
    return Listener(engine, host, loop, caps=ConnectionCaps(), is_hot=True, time=NodeTime())


def deferred_client(listener):
    """Return a client whose response, for offset 1, is waiting for the end of the tick."""
    first, second = Client(listener), Client(listener)
    first.protocol.data_received(PUBLISH)
    second.protocol.data_received(PUBLISH)
    assert (first.offsets, second.offsets) == ([0], [])
    return second


async def test_only_the_first_response_precedes_the_end_of_the_tick(listener):
    client = deferred_client(listener)
    await asyncio.sleep(0)
    assert client.offsets == [1]


async def test_responses_keep_their_order_within_a_tick(listener):
    client = deferred_client(listener)
    client.protocol.data_received(PUBLISH)
    client.protocol.data_received(PUBLISH * 100)
    client.protocol.data_received(PUBLISH)
    client.protocol.data_received(b"not HTTP\r\n\r\n")
    assert client.offsets == list(range(1, 104))
    assert client.received.rindex(b'"offset"') < client.received.index(b"HTTP/1.1 400")


@pytest.mark.parametrize("ending", ["eof_received", "close", "abort", "dismiss", "drain"])
async def test_a_deferred_response_is_written_before_the_connection_ends(listener, ending):
    client = deferred_client(listener)
    getattr(listener if ending == "drain" else client.protocol, ending)()
    assert client.offsets == [1]
    await asyncio.sleep(0)
    assert client.offsets == [1]


async def test_nothing_is_written_to_a_lost_connection(listener):
    lost, other = deferred_client(listener), Client(listener)
    other.protocol.data_received(PUBLISH)
    lost.protocol.connection_lost(ConnectionResetError())
    await asyncio.sleep(0)
    assert (lost.offsets, other.offsets) == ([], [2])


async def test_a_failed_write_affects_only_its_connection(listener):
    broken, other = deferred_client(listener), Client(listener)
    other.protocol.data_received(PUBLISH)
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    broken.write = None
    await asyncio.sleep(0)
    assert (broken.is_closed, len(errors), other.offsets) == (True, 1, [2])


async def test_a_deferred_response_precedes_the_reply_to_close_notify(listener, tmp_path):
    authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("server"))
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(to_server, to_client, server_side=True)
    client = authority.context().wrap_bio(to_client, to_server, server_hostname="127.0.0.1")
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    socket, protocol = Client(listener), listener.factory()
    connection = TlsConnection(socket, protocol, server, to_server, to_client, None)
    protocol.connection_made(connection)

    Client(listener).protocol.data_received(PUBLISH)
    client.write(PUBLISH)
    with suppress(ssl.SSLWantReadError):
        client.unwrap()
    connection.data_received(to_server.read())

    assert socket.is_closed
    to_client.write(socket.received)
    assert b'"offset":1' in client.read(4096)
