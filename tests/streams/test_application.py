"""``sprawl.streams`` configures Quix Streams from a URL and credentials."""

import subprocess
import sys
from pathlib import Path

import pytest

from sprawl import streams
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest, NotAllowed
from sprawl.testing import Node
from tests.contract.shell import ROOT, blocks_of
from tests.kafka.programs import Program, wait_for
from tests.ports import free_port
from tests.tls import TlsNode


@pytest.fixture(scope="module")
def secure(tmp_path_factory, nursery):
    """Run a node with TLS and authentication. Yield its URL, credentials and Kafka port."""
    directory, port = tmp_path_factory.mktemp("secure"), free_port()
    auth_file = directory / "auth.conf"
    create = [Path(sys.executable).with_name("sprawlctl"), "token", "create", "job", "--admin"]
    token = subprocess.check_output([*create, "--file", auth_file], text=True)
    with TlsNode(directory, nursery, SPRAWL_AUTH_FILE=auth_file, SPRAWL_KAFKA_PORT=port) as node:
        node.start()
        yield node.url, {"token": token, "ca_file": str(node.ca.file)}, port


@pytest.mark.needs("quixstreams")
def test_documented_job_runs_with_tls_and_a_token(secure, tmp_path):
    url, credentials, _ = secure
    source = blocks_of((ROOT / "docs/streams.md").read_text(), "python")[0]
    source = f"import os; os.chdir({str(tmp_path)!r})\n{source}"
    environment = {f"SPRAWL_{name.upper()}": value for name, value in credentials.items()}
    with Client(url, **credentials) as client:
        client.topics().put("totals")
        for cents in (500, -1, 250):
            client.publish("payments", json={"cents": cents}, key="alice")
        with Program(sys.executable, "-c", source, SPRAWL_URL=url, **environment) as job:

            def totals():
                assert job.process.poll() is None
                return [message.json() for message in client.read("totals", follow=False)]

            wait_for(lambda: len(totals()) >= 2, "two totals")
            assert totals() == [{"total": 500}, {"total": 750}]
            assert credentials["token"].strip() not in job.log


async def test_discovery_skips_an_unreachable_node_and_works_inside_an_event_loop(secure):
    url, credentials, port = secure
    config = streams.kafka_config(f"https://127.0.0.1:{free_port()}, {url}/", **credentials)
    assert config["bootstrap.servers"] == f"127.0.0.1:{port}"
    assert config["security.protocol"] == "sasl_ssl"


def test_a_wrong_token_is_rejected_at_startup(secure):
    url, credentials, _ = secure
    with pytest.raises(NotAllowed):
        streams.kafka_config(url, **{**credentials, "token": "wrong"})


def test_a_node_without_a_listener_names_the_flag(tmp_path):
    with Node(tmp_path) as node, pytest.raises(InvalidRequest, match="-kafkaPort"):
        streams.kafka_config(node.url)


def test_exactly_once_is_rejected(secure):
    with pytest.raises(InvalidRequest, match="transactions"):
        streams.application(secure[0], consumer_group="job", processing_guarantee="exactly-once")


def test_a_missing_extra_names_the_install_command(secure, monkeypatch):
    monkeypatch.setitem(sys.modules, "quixstreams", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install '\.\[streams\]'"):
        streams.application(secure[0], consumer_group="job")
