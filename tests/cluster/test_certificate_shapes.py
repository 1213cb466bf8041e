"""Real nodes with the certificates of common tools, on the HTTP, Kafka and peer ports."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer

from sprawl.util.tls import client_context
from tests.support.api.calls import payloads, store
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.security import pki
from tests.support.security.tls import returns_ok

pytestmark = [pytest.mark.long, pytest.mark.needs("openssl")]


@pytest.mark.parametrize("shape", pki.SHAPES)
async def test_kafka_client_and_sprawlctl_connect(nodes, tmp_path, shape):
    files, kafka_port = pki.generate(shape, tmp_path / "tls"), free_port()
    node = nodes.make(
        "one",
        SPRAWL_TLS_CERT=files.cert,
        SPRAWL_TLS_KEY=files.key,
        SPRAWL_KAFKA_PORT=str(kafka_port),
    )
    node.spawn()
    until(partial(returns_ok, node._health_port, "/ready"))
    async with AIOKafkaProducer(
        bootstrap_servers=f"127.0.0.1:{kafka_port}",
        security_protocol="SSL",
        ssl_context=client_context(files.ca),
    ) as producer:
        await producer.send_and_wait("orders", b"hello")
    assert "orders" in json.dumps(list_topics(f"https://127.0.0.1:{node.port}", files.ca))


def list_topics(url, ca):
    command = [Path(sys.executable).with_name("sprawlctl"), "--ca-file", ca, "topic", "ls"]
    return json.loads(subprocess.check_output([*command, "-n", url, "-o", "json"], timeout=120))


@pytest.mark.timeout(600)
def test_renewal_without_client_auth_is_rejected(nodes, tmp_path):
    files = pki.generate("intermediate", tmp_path / "tls")
    settings = {"SPRAWL_CLUSTER_SECRET": "s" * 32, "SPRAWL_CLUSTER_TLS_DIR": str(files.folder)}
    first, *_, last = cluster = start_sharded(nodes, 4, **settings)

    files.issue("extendedKeyUsage=serverAuth")
    until(lambda: all("not allow clientAuth" in node.log.read_text() for node in cluster))
    assert not any("certificates reloaded" in node.log.read_text() for node in cluster)
    store(first, "orders", "hello")
    last.kill()
    with pytest.raises(StartFailed, match="not allow clientAuth"):
        last.start()

    files.issue("extendedKeyUsage=serverAuth,clientAuth")
    until(lambda: "certificates reloaded" in first.log.read_text())
    last.start()
    assert payloads(last, "orders") == ["hello"]
