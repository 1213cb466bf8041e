"""Redis and Sprawl behind one interface, for tests that crash or fill the broker."""

import subprocess
from contextlib import suppress

import redis

from tests.celery_transport.deployment import broker_url
from tests.support.needs import redis_server
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.ports import free_port

LIMIT_BYTES = 16 << 20


class RedisBroker:
    """A Redis server that syncs every write, as Sprawl does."""

    is_sprawl = False

    def __init__(self, folder):
        self._folder, self._port = folder, free_port()
        self.url = f"redis://127.0.0.1:{self._port}"
        self.start()

    def start(self):
        command = [redis_server(), "--bind", "127.0.0.1", "--port", str(self._port)]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--logfile", "redis.log"]
        command += ["--maxmemory", str(LIMIT_BYTES)]
        self._process = subprocess.Popen(command, cwd=self._folder)
        until(self._is_ready)

    def _is_ready(self):
        with suppress(redis.ConnectionError), redis.Redis.from_url(self.url) as client:
            return client.ping()

    def raise_limit(self):
        with redis.Redis.from_url(self.url) as client:
            client.config_set("maxmemory", 4 * LIMIT_BYTES)

    def kill(self):
        self._process.kill()
        self._process.wait()


class SprawlBroker:
    """One node or a cluster, whose nodes all fail together."""

    is_sprawl = True

    def __init__(self, nodes, count):
        limit = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(LIMIT_BYTES)}
        self.nodes = (
            [nodes.start("n0", **limit)] if count == 1 else start_sharded(nodes, count, **limit)
        )
        # Without a namespace, as in the guide.
        self.url = broker_url(self.nodes).replace("/celery", "")

    def start(self):
        for node in self.nodes:
            node.spawn()
        until(lambda: all(node.is_ready() for node in self.nodes))

    def kill(self):
        for node in self.nodes:
            node.kill()
