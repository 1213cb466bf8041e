"""The listener wakes readers and subscriptions for new records and new topics."""

import asyncio
import gc
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Final, cast
from unittest.mock import Mock

import pytest

from sprawl._hot.interfaces import RequestHandler
from sprawl._hot.listener import Listener
from sprawl._hot.timing import NodeTime
from sprawl._native import AckSeal, Engine, Reader, Subscription
from sprawl.limits import READ_TOPICS_MAX
from sprawl.security.connection_limits import ConnectionCaps

NOW_NS: Final = 1_700_000_000 * 1_000_000_000


class Port:
    """A listener without connections that records which readers it wakes."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.engine = Engine(
            memory_bytes_max=1 << 22,
            chunk_bytes=1 << 16,
            dedup_keys_max=100,
            topics_max=2 * READ_TOPICS_MAX,
            seed=1,
            node_id="n",
        )
        self.loop = loop
        host = cast("RequestHandler", SimpleNamespace(disconnected=lambda _: None))
        self.listener = Listener(
            self.engine, host, loop, caps=ConnectionCaps(), is_hot=True, time=NodeTime()
        )
        self._woken: list[str] = []

    def watch(self, name: str, reader: Reader | Subscription) -> None:
        self.listener.watch(reader, partial(self._woken.append, name))

    def subscription(self, *topics: str) -> Subscription:
        return Subscription(
            self.engine,
            1,
            topics,
            slot=0,
            consumers_settle=True,
            dead_letter="dead",
            ack_seal=AckSeal([(0, bytes(16))]),
            in_flight_max=10,
            by_key=True,
            retry_ns=[],
            attempts_max=0,
            drops_oldest=False,
            headers=[],
        )

    def reader(self, topic: str) -> Reader:
        return self.engine.reader(topic, b"from=latest", "ndjson", None, NOW_NS)

    def publish(self, *topics: str) -> set[str]:
        """Publish to each topic and return the names of the woken readers."""
        for topic in topics:
            receipt, _ = self.engine.publish_json(topic, b'{"payload":"x"}', NOW_NS)
            assert b'"offset"' in receipt, receipt
        self.listener.on_replicated([])  # Schedules the end of the tick.
        self.loop.run_until_complete(asyncio.sleep(0))
        woken, self._woken[:] = set(self._woken), []
        return woken


@pytest.fixture
def port() -> Iterator[Port]:
    loop = asyncio.new_event_loop()
    yield Port(loop)
    loop.close()


def test_a_new_topic_wakes_only_matching_readers(port: Port) -> None:
    jobs, all_of_them = port.subscription("jobs.*", "more"), port.subscription(">")
    port.watch("jobs", jobs)
    port.watch("all", all_of_them)
    port.watch("stream", port.reader("*.a"))
    assert port.publish("jobs.a") == {"jobs", "all", "stream"}
    assert port.publish("other.b") == {"all"}
    assert port.publish("more") == {"jobs", "all"}
    # Later records of that topic wake them too.
    assert port.publish("more") == {"jobs", "all"}
    port.listener.unwatch(all_of_them)
    assert port.publish("jobs.b", "other.c") == {"jobs"}


def test_a_full_pattern_reader_does_not_block_other_wakeups(port: Port) -> None:
    port.publish("plain", *(f"t.{number}" for number in range(READ_TOPICS_MAX)))
    wide = port.reader("t.*")
    port.watch("wide", wide)
    port.watch("plain", port.reader("plain"))
    assert port.publish("t.more", "plain") == {"wide", "plain"}
    # Resuming from the cursor reports the error.
    assert wide.pull(1 << 20, 100, NOW_NS) is None and wide.ended


def test_a_parked_reader_is_not_woken(port: Port) -> None:
    work = port.subscription("jobs.*")
    port.watch("work", work)
    port.listener.suspend(work)
    # A parked reader still adopts new topics.
    assert port.publish("jobs.a") == set()
    assert port.publish("jobs.a") == set()
    port.listener.resume(work)
    assert port.publish("jobs.a") == {"work"}
    port.listener.unwatch(work)
    port.listener.suspend(work)


def test_a_handler_error_closes_only_its_connection(port: Port) -> None:
    loop, raised = port.loop, list[object]()
    loop.set_exception_handler(lambda _, context: raised.append(context["exception"]))

    async def ask() -> None:
        server = await loop.create_server(port.listener.factory, "127.0.0.1", 0)
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        # The fake host has no request handler, so dispatch raises.
        writer.write(b"GET /status HTTP/1.1\r\nHost: n\r\n\r\n")
        with suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()
        server.close()

    loop.run_until_complete(ask())
    assert [type(error) for error in raised] == [AttributeError]


def test_a_connection_that_closes_during_a_read_needs_no_garbage_collection(port: Port) -> None:
    port.publish("jobs")
    transport = Mock(**{"get_extra_info.return_value": None, "is_closing.return_value": False})
    protocol = port.listener.factory()
    protocol.connection_made(transport)
    protocol.data_received(
        b"GET /v1/topics/jobs/messages?from=latest&wait=30 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    )
    port.loop.run_until_complete(asyncio.sleep(0))
    transport.write.assert_not_called()
    gc.disable()
    try:
        protocol.connection_lost(None)
        reference = weakref.ref(protocol)
        del protocol
        port.loop.run_until_complete(asyncio.sleep(0))
        assert reference() is None
    finally:
        gc.enable()
