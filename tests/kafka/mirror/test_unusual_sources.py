"""Sources that the admin client can use, but whose records librdkafka does not get at once."""

import asyncio
import subprocess
from contextlib import aclosing, closing
from threading import Event

import pytest
from confluent_kafka import Consumer

from sprawl.mirror import consumer, topic_sync
from sprawl.mirror.client_properties import load_client_config
from sprawl.mirror.copier import Copier
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.reader import Reader
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.target import Target
from tests.kafka.mirror.clusters import Mirror, Side
from tests.support.kafka.deployment import deploy, unique
from tests.support.polling import async_until
from tests.support.ports import free_port
from tests.support.security.tls import TlsNode

pytestmark = pytest.mark.long


class TieredConsumer(Consumer):
    """Sees the source as Kafka 3.7, which cancels a remote read that outlasts the fetch's wait."""

    read_ms = 2_000

    def __init__(self, config):
        super().__init__(config)
        self._is_cancelled = config["fetch.wait.max.ms"] < self.read_ms

    def consume(self, *arguments):
        polled = super().consume(*arguments)
        return [] if self._is_cancelled else polled


async def copy_until(config, sprawl, topic, is_done):
    lines = []
    with closing(KafkaCluster(config)) as source:
        async with aclosing(Target((sprawl.nodes[0].url,))) as target:
            await target.connect()
            selection = Selection().with_names([topic])
            copier = Copier(source, target, selection, lines.append, interval_s=0.5)
            running = asyncio.create_task(copier.run(lambda _: None, None))
            try:
                await async_until(
                    lambda: running.done() or is_done(copier, "\n".join(lines)),
                    lambda: "\n".join(lines),
                    interval_s=0.1,
                )
                assert not running.done(), running.exception()
            finally:
                running.cancel()
                await asyncio.wait([running])
    return lines


@pytest.mark.parametrize(("read_ms", "text"), [(2_000, ""), (8_000, "fetch.max.wait.ms=9000")])
async def test_records_in_a_remote_tier_are_read(tmp_path, sprawl, monkeypatch, read_ms, text):
    monkeypatch.setattr(consumer, "Consumer", TieredConsumer)
    monkeypatch.setattr(TieredConsumer, "read_ms", read_ms)
    with deploy(tmp_path, 1) as primary:
        source = Side(primary.address())
        source.produce(topic := source.create(unique("tiered")), range(10))
        (properties := tmp_path / "client.properties").write_text(text)
        config = load_client_config((source.address, str(properties)))
        with closing(KafkaCluster(config)) as cluster, closing(Reader(cluster, Event())) as reader:
            assert [one[0] for one in reader.read(Partition(topic, 0), 4)] == list(range(4, 10))
        lines = await copy_until(
            config, sprawl, topic, lambda it, _: it.pipeline.records_count == 10
        )
        assert not [line for line in lines if line.startswith("error")]


def issue(folder, name, issuer, *extensions):
    """Write ``NAME.crt`` and ``NAME.key``, signed by ``issuer`` or by itself."""
    command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name}".split()
    command += ["-keyout", f"{name}.key", "-out", f"{name}.crt"]
    command += ["-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key"] if issuer else []
    command += [word for one in extensions for word in ("-addext", one)]
    subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=60)


@pytest.mark.needs("openssl")
async def test_a_trust_store_without_the_root_is_reported(tmp_path, sprawl, monkeypatch):
    node = TlsNode(tmp_path, SPRAWL_KAFKA_PORT=(port := free_port()))
    issue(tmp_path, "root", None, "keyUsage=keyCertSign")
    issue(tmp_path, "issuer", "root", "keyUsage=keyCertSign")
    issue(tmp_path, "server", "issuer", "basicConstraints=CA:FALSE", "subjectAltName=IP:127.0.0.1")
    root, issuer = ((tmp_path / f"{name}.crt").read_text() for name in ("root", "issuer"))
    (trusted := tmp_path / "trusted.pem").write_text(root + issuer)
    (properties := tmp_path / "client.properties").write_text(
        f"bootstrap.servers=127.0.0.1:{port}\nsecurity.protocol=SSL\nssl.truststore.location={trusted}"
    )
    mirror = Mirror(properties, [sprawl.nodes[0].url])
    with node:
        node.start()
        source = Side(f"127.0.0.1:{port}", {"security.protocol": "SSL", "ssl.ca.location": trusted})
        source.produce(topic := source.create(unique("private")), range(10))
        assert mirror.call("plan")[0]["action"] == "copy"
        trusted.write_text(issuer)
        assert "add the root CA" in mirror.call("plan", status=1)
        monkeypatch.setattr(topic_sync, "_STALL_S", 1)
        config = load_client_config((str(properties),))
        await copy_until(config, sprawl, topic, lambda _, log: "add the root CA" in log)
