"""The node's limit on open files."""

import resource
import socket
from contextlib import ExitStack

import httpx
import pytest

from sprawl.errors import StartError
from sprawl.limits import MIB, PUSH_SHARED_CONNECTIONS_MAX, PUSH_SUBSCRIPTIONS_MAX
from sprawl.system.descriptors import connection_budget, raise_file_limit
from tests.support.api.calls import store
from tests.support.nodes.process import NodeProcess
from tests.support.ports import free_port


@pytest.fixture
def limit(monkeypatch):
    values = [1_024, 65_536]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(values))

    def set_limit(_, new):
        if new[0] > values[1]:
            raise ValueError
        values[:] = new

    monkeypatch.setattr(resource, "setrlimit", set_limit)
    return values


def test_file_limit_includes_webhook_connections(limit):
    assert not raise_file_limit(1_000)
    assert limit[0] > 1_000 + PUSH_SUBSCRIPTIONS_MAX + PUSH_SHARED_CONNECTIONS_MAX
    assert connection_budget(1_000) == (1_000, PUSH_SHARED_CONNECTIONS_MAX)


def test_a_low_hard_limit_is_divided(limit):
    limit[:] = 256, 1_024
    assert "accepts 576 client connections" in raise_file_limit(20_000)
    assert connection_budget(20_000) == (576, 96)
    limit[:] = 64, 64
    with pytest.raises(StartError, match="only 64 files"):
        raise_file_limit(20_000)


@pytest.mark.long
def test_a_node_writes_log_files_while_clients_exceed_its_limit(tmp_path):
    raise_file_limit(2_000)
    kafka_port = free_port()
    settings = {"SPRAWL_KAFKA_PORT": str(kafka_port)}
    with NodeProcess(tmp_path / "data", tmp_path / "log", settings) as node:
        node.run_by = ["sh", "-c", 'ulimit -n 1024 && exec "$@"', "-"]
        node.start()
        with ExitStack() as stack:
            client = stack.enter_context(httpx.Client(base_url=node.url, timeout=60))
            ports = [node.port] * 6 + [kafka_port] * 4 + [httpx.URL(node.health_url).port] * 2
            for _ in range(300):
                assert client.post("/v1/topics/t/messages", content=b"x" * MIB).status_code == 201
                for port in ports:
                    stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            assert httpx.get(f"{node.health_url}/ready", timeout=60).is_success
        store(node, "t", "after")
        assert node.stop() == 0
    assert "accepts 576 client connections" in node.log.read_text()
    assert "Too many open files" not in node.log.read_text()
