"""The limits on TLS handshakes."""

import asyncio
import contextlib
import ssl
import time
from functools import partial

import pytest

from sprawl.edge.transport import tls_handshakes
from sprawl.edge.transport.tls_certificate import ServerCertificate
from sprawl.edge.transport.tls_handshakes import HandshakeQueue
from sprawl.security.connection_limits import ConnectionCaps
from tests.support.security.tls import Authority


class FakeLoop:
    """A loop in which each handshake step takes 2 ms."""

    def __init__(self):
        self.now_s = 0.0
        self.timers = []
        self.steps = []

    def time(self):
        return self.now_s

    def call_later(self, delay_s, callback):
        self.timers.append((delay_s, callback))

    def step(self, name):
        self.steps.append(name)
        self.now_s += 0.002


def test_storm_uses_half_of_the_loop_and_does_not_delay_other_addresses():
    loop = FakeLoop()
    queue = HandshakeQueue(loop, loop.time)
    steps = [partial(loop.step, number) for number in range(1_000)]
    for step in steps:
        queue.add("storm", step, is_started=step is steps[-1])
    queue.add("other", partial(loop.step, "other"), is_started=False)
    queue.discard("storm", steps[0])
    while loop.timers:
        delay_s, callback = loop.timers.pop()
        loop.now_s += delay_s
        before = len(loop.steps)
        callback()
        assert len(loop.steps) - before <= 3
    assert loop.steps == [999, "other", *range(1, 999)]
    assert loop.now_s == pytest.approx(4, rel=0.02)


class ReportName(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(" ".join(transport.get_extra_info("client_name") or ["None"]).encode())
        transport.close()


@contextlib.asynccontextmanager
async def serving(ca):
    certificate = ServerCertificate(
        *map(str, (*ca.issue("server"), ca.file)), requires_client=False, now_ns=time.time_ns
    )
    acceptor = tls_handshakes.TlsAcceptor(
        certificate, ReportName, ConnectionCaps(), lambda address, _: address
    )
    writers = []

    async def connect(**options):
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), **options)
        writers.append(writer)
        return reader, writer

    async with await acceptor.loop.create_server(acceptor, "127.0.0.1", 0) as server:
        yield acceptor, connect
        acceptor.abort()
        for writer in writers:
            writer.transport.abort()
        await asyncio.sleep(0)


async def test_only_a_verified_certificate_names_the_client(tmp_path):
    ca = Authority(tmp_path)
    context = ca.context()
    async with serving(ca) as (_, connect):
        assert await (await connect(ssl=context))[0].read() == b"None"
        context.load_cert_chain(*ca.issue("billing"))
        assert await (await connect(ssl=context))[0].read() == b"billing CN=billing"
        context.load_cert_chain(*Authority(tmp_path, "other").issue("billing"))
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            await (await connect(ssl=context))[0].read()


@pytest.mark.parametrize("sent", [b"", b"\x16\x03"])
async def test_stalled_handshake_times_out(tmp_path, monkeypatch, sent):
    monkeypatch.setattr(tls_handshakes, "TLS_HANDSHAKE_TIMEOUT_S", 0.1)
    async with serving(Authority(tmp_path)) as (acceptor, connect):
        reader, writer = await connect()
        writer.write(sent)
        with contextlib.suppress(ConnectionResetError):
            assert await reader.read() == b""
        assert acceptor.caps.count == 0 and not acceptor.started.addresses


async def test_new_handshake_evicts_a_stalled_one_at_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(tls_handshakes, "TLS_HANDSHAKES_MAX", 1)
    ca = Authority(tmp_path)
    async with serving(ca) as (acceptor, connect):
        stalled, writer = await connect()
        writer.write(b"\x16\x03")
        while not acceptor.started.addresses:
            await asyncio.sleep(0.001)
        assert await (await connect(ssl=ca.context()))[0].read() == b"None"
        assert acceptor.caps.count == 0
        assert await stalled.read() == b""
