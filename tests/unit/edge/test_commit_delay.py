"""Many concurrent publishers share one commit, and none of them waits for long."""

from types import SimpleNamespace

import pytest

from sprawl._hot.listener import Listener
from sprawl._hot.timing import NodeTime
from sprawl._native import Engine
from sprawl.limits import COMMIT_DELAY_PUBLISHERS_MIN, COMMIT_DELAY_S_MAX, KIB, MIB
from sprawl.security.connection_limits import ConnectionCaps
from tests.support.fakes.http_client import Client

MANY = COMMIT_DELAY_PUBLISHERS_MIN


class Loop:
    """An event loop whose iterations and clock the test controls."""

    def __init__(self):
        self.now_s = 1.0
        self.callbacks = []

    def time(self):
        return self.now_s

    def call_soon(self, callback):
        self.call_later(0, callback)

    def call_later(self, delay_s, callback):
        self.callbacks.append((self.now_s + delay_s, callback))

    def iterate(self, count=1):
        for _ in range(count):
            for entry in [entry for entry in self.callbacks if entry[0] <= self.now_s]:
                self.callbacks.remove(entry)
                entry[1]()


class Server:
    """A listener whose commits stay in ``unsynced`` until the test calls ``sync``."""

    def __init__(self):
        self.loop, self.unsynced = Loop(), []
        engine = Engine(
            memory_bytes_max=4 * MIB,
            chunk_bytes=64 * KIB,
            dedup_keys_max=100,
            topics_max=10,
            seed=1,
            node_id="n",
            disk_lsn=0,
        )
        engine.topics.put("t", {"durability": "disk"})
        engine.topics.put("fast", {"durability": "memory"})
        self.listener = Listener(
            engine,
            SimpleNamespace(),
            self.loop,
            caps=ConnectionCaps(),
            is_hot=True,
            time=NodeTime(),
        )
        self.listener.use_disk(lambda: self.unsynced.append(engine.take_commit(MIB)), None)

    def publish(self, count, topic=b"t", size=1):
        """Receive a publish from each of ``count`` clients in one loop iteration."""
        head = (
            b"POST /v1/topics/%s/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
        )
        clients = [Client(self.listener) for _ in range(count)]
        for client in clients:
            client.protocol.data_received(head % (topic, size) + b"x" * size)
        self.loop.iterate()
        return clients

    def sync(self):
        self.listener.synced(*self.unsynced.pop(0)[2:])
        self.loop.iterate()


@pytest.fixture
def server():
    return Server()


def test_returning_publishers_join_those_that_waited(server):
    first, second = server.publish(MANY), server.publish(MANY)
    server.sync()
    assert all(client.offsets for client in first)
    second += server.publish(1)
    assert not server.unsynced
    second += server.publish(MANY - 1)
    assert len(server.unsynced) == 1 and not any(client.received for client in second)
    server.sync()
    assert [client.offsets for client in second] == [[n] for n in range(MANY, 3 * MANY)]


def test_the_commit_starts_when_a_poll_finds_no_publish(server):
    server.publish(MANY)
    server.publish(1)
    server.sync()
    server.loop.iterate()
    assert len(server.unsynced) == 1


def test_a_slow_commit_delays_the_next_one_only_briefly(server):
    server.publish(MANY)
    for commits_count in (1, 2):
        server.publish(1)
        server.loop.iterate(3)
        assert len(server.unsynced) == commits_count
        server.loop.now_s += 1.01 * COMMIT_DELAY_S_MAX
        server.loop.iterate(2)
        assert len(server.unsynced) == commits_count + 1


def test_few_publishers_are_not_delayed(server):
    for _ in range(MANY - 1):
        server.publish(1)
    assert len(server.unsynced) == MANY - 1


@pytest.mark.parametrize("options", [{"size": 33 * KIB}, {"topic": b"fast"}])
def test_a_large_or_immediately_visible_publish_ends_the_delay(server, options):
    server.publish(MANY)
    server.publish(1)
    server.publish(1, **options)
    assert len(server.unsynced) == 2
