"""``sprawl.streams`` configures Quix Streams from a URL and credentials."""

import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from sprawl import streams
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, NotAllowed
from sprawl.testing import Node
from tests.support.kafka.brokers import coordinator_of, kafka_cluster, leader_of
from tests.support.ports import free_port
from tests.support.programs.child_process import Program, wait_for
from tests.support.programs.shell import ROOT, blocks_of
from tests.support.security.tls import TlsNode

CHANGELOG = "changelog__totals--payments--default"
RIGHTS = {
    "admin": ["--admin"],
    "job": ["--read=payments", "--publish=totals", f"--read={CHANGELOG}", f"--publish={CHANGELOG}"],
}


class SecureNode(TlsNode):
    """A node with TLS, a Kafka listener and a token for each entry of ``RIGHTS``."""

    def __init__(self, directory):
        auth_file = directory / "auth.conf"
        create = [sys.executable, "-m", "sprawl.cli.ctl", "token", "create", "--file", auth_file]
        self.tokens = {
            name: subprocess.check_output([*create, name, *rights], text=True)
            for name, rights in RIGHTS.items()
        }
        self.kafka_port = free_port()
        super().__init__(directory, SPRAWL_AUTH_FILE=auth_file, SPRAWL_KAFKA_PORT=self.kafka_port)


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureNode(tmp_path_factory.mktemp("secure")) as node:
        node.start()
        yield node


def test_kafka_config_rejects_both_token_variables(secure, monkeypatch):
    monkeypatch.setenv("SPRAWL_TOKEN", secure.tokens["job"])
    monkeypatch.setenv("SPRAWL_TOKEN_FILE", "absent.token")
    with pytest.raises(InvalidRequest, match="either SPRAWL_TOKEN or SPRAWL_TOKEN_FILE"):
        streams.kafka_config(secure.url, ca_file=secure.ca.file)
    monkeypatch.delenv("SPRAWL_TOKEN_FILE")
    config = streams.kafka_config(secure.url, ca_file=secure.ca.file)
    assert config["sasl.password"] == secure.tokens["job"].strip()


def test_kafka_config_reads_the_token_file(secure, tmp_path, monkeypatch):
    (tmp_path / "token").write_text(secure.tokens["job"])
    monkeypatch.setenv("SPRAWL_TOKEN_FILE", str(tmp_path / "token"))
    config = streams.kafka_config(secure.url, ca_file=secure.ca.file)
    assert config["sasl.password"] == secure.tokens["job"].strip()


@pytest.mark.long
@pytest.mark.needs("quixstreams")
def test_documented_job_runs_with_tls_and_a_restricted_token(secure, tmp_path):
    source = blocks_of((ROOT / "docs/reference/streams.md").read_text(), "python")[0]
    source = f"import os; os.chdir({str(tmp_path)!r})\n{source}"
    environment = {
        "SPRAWL_URL": secure.url,
        "SPRAWL_TOKEN": secure.tokens["job"],
        "SPRAWL_CA_FILE": str(secure.ca.file),
    }
    with Client(secure.url, token=secure.tokens["admin"], ca_file=secure.ca.file) as client:
        client.topics().put("totals")
        client.topics().put(CHANGELOG, cleanup_policy="compact")
        for cents in (500, -1, 250):
            client.publish("payments", json={"cents": cents}, key="alice")
        with Program(sys.executable, "-c", source, **environment) as job:

            def totals():
                assert job.process.poll() is None
                return [message.json() for message in client.read("totals", follow=False)]

            wait_for(lambda: len(totals()) >= 2, "two totals")
            assert totals() == [{"total": 500}, {"total": 750}]
            job.process.terminate()
            job.finish()
            assert [one.json() for one in client.read(CHANGELOG, follow=False)][-1] == 750
            assert secure.tokens["job"].strip() not in job.log


@pytest.mark.long
async def test_discovery_skips_an_unreachable_node_and_works_inside_an_event_loop(secure):
    urls = f"https://127.0.0.1:{free_port()}, {secure.url}/"
    config = streams.kafka_config(urls, token=secure.tokens["job"], ca_file=secure.ca.file)
    assert config["bootstrap.servers"] == f"127.0.0.1:{secure.kafka_port}"
    assert config["security.protocol"] == "sasl_ssl"


def test_a_wrong_token_is_rejected_at_startup(secure):
    with pytest.raises(NotAllowed):
        streams.kafka_config(secure.url, token="wrong", ca_file=secure.ca.file)


def test_a_node_without_a_listener_names_the_flag(tmp_path):
    with Node(tmp_path) as node, pytest.raises(InvalidRequest, match="-kafkaPort"):
        streams.kafka_config(node.url)


def test_a_missing_extra_names_the_install_command(secure, monkeypatch):
    monkeypatch.setitem(sys.modules, "quixstreams", None)
    with pytest.raises(ModuleNotFoundError, match="pip install 'quixstreams"):
        streams.application(secure.url, consumer_group="job")


def test_offset_queries_give_a_slow_leader_more_time():
    timeouts = []

    def query(_partition, timeout):
        timeouts.append(timeout)
        if len(timeouts) == 1:
            raise KafkaException(KafkaError(KafkaError._DESTROY_BROKER))
        if timeout < 12:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        return 0, 1

    consumer = SimpleNamespace(
        get_watermark_offsets=query, committed=None, list_topics=lambda *_: None
    )
    streams._retry_offset_queries(consumer)
    assert consumer.get_watermark_offsets(TopicPartition("payments", 0), timeout=30) == (0, 1)
    assert timeouts == [5, 5, 10, 20]


@pytest.mark.long
@pytest.mark.needs("quixstreams")
def test_offset_queries_wait_for_a_leader_change(tmp_path):
    with kafka_cluster(tmp_path, 3) as cluster, Client(cluster.urls) as client:
        client.topics().put("payments", partitions=1)
        client.publish("payments", b"1")
        app = streams.application(cluster.urls, consumer_group="totals", state_dir=tmp_path / "job")
        with app._consumer as consumer:

            def offsets():
                return consumer.get_watermark_offsets(TopicPartition("payments", 0), timeout=30)

            assert offsets() == (0, 1)
            node = leader_of(cluster, "payments", 0)
            node.kill()
            assert offsets() == (0, 1)
            node.start()

            def leads_again():
                with suppress(KeyError):  # The partition has no leader during the transfer.
                    return leader_of(cluster, "payments", 0) is node

            wait_for(leads_again, "the preferred leader")
            assert offsets() == (0, 1)


@pytest.mark.long
@pytest.mark.needs("quixstreams")
def test_offset_queries_wait_for_a_coordinator_change(tmp_path):
    with kafka_cluster(tmp_path, 3) as cluster, Client(cluster.urls) as client:
        client.topics().put("payments", partitions=1)
        client.publish("payments", b"1")
        app = streams.application(cluster.urls, consumer_group="totals", state_dir=tmp_path / "job")
        with app._consumer as consumer:

            def committed():
                (found,) = consumer.committed([TopicPartition("payments", 0)], timeout=30)
                assert found.error is None
                return found.offset

            assert committed() < 0
            consumer.commit(offsets=[TopicPartition("payments", 0, 1)], asynchronous=False)
            node = coordinator_of(cluster, "totals")
            node.kill()
            assert committed() == 1
            node.start()
            wait_for(lambda: coordinator_of(cluster, "totals") is node, "the preferred coordinator")
            assert committed() == 1
