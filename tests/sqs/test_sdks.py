"""Unmodified SDKs and job frameworks. ``scripts/sqs-clients.sh`` installs them."""

import sys
from contextlib import closing

import pytest

from tests.sqs.support import SOURCES, Queue, bodies, connect, endpoint, with_sqs_port
from tests.support import needs
from tests.support.programs.child_process import Program, wait_for
from tests.support.security.tls import TlsNode
from tests.support.security.users import Admin

pytestmark = pytest.mark.long


@pytest.fixture
def client(node):
    with closing(connect(node)) as client:
        yield client


@pytest.mark.needs("sqs-javascript")
def test_sqs_consumer_extends_retries_and_dead_letters(node, client):
    dead = Queue(client)
    queue = Queue(client, RedrivePolicy=dead.policy(2))
    queue.send_all(["slow", "flaky", "poison"])
    with Program(
        "node", f"{needs.sqs_javascript()}/worker.mjs", endpoint(node), queue.url
    ) as worker:
        wait_for(lambda: worker.lines() and queue.counts() == (0, 0, 0))
        assert sorted(worker.lines()) == [
            b"flaky 1",
            b"flaky 2",
            b"poison 1",
            b"poison 2",
            b"slow 1",
        ]
    assert bodies(dead.take()) == ["poison"]


@pytest.mark.needs("sqs-dramatiq")
def test_dramatiq_creates_its_queues_retries_and_dead_letters(node, client):
    environment = {"PYTHONPATH": f"{needs.sqs_dramatiq()}:{SOURCES}", "ENDPOINT": endpoint(node)}
    with Program(sys.executable, SOURCES / "dramatiq_jobs.py", **environment) as producer:
        producer.finish()
    command = sys.executable, "-m", "dramatiq", "dramatiq_jobs", "--processes", 1, "--threads", 2
    with Program(*command, **environment) as worker:
        dead = Queue(client, "shop_default_dlq")
        wait_for(lambda: dead.counts() == (1, 0, 0))
        Queue(client, "shop_default").until_counts(0, 0, 0)
        # Dramatiq copies the output of its processes to its log.
        runs = [*worker.log.splitlines(), *map(bytes.decode, worker.lines())]
    expected = ["ran delayed", "ran plain", "ran poison", "ran poison"]
    assert sorted(line for line in runs if line.startswith("ran ")) == expected


@pytest.mark.needs("sqs-java")
def test_the_java_sdk_verifies_the_digests_of_batches_and_binary_attributes(node):
    command = "java", "-XX:TieredStopAtLevel=1", "-cp", f"{needs.sqs_java()}/*"
    with Program(*command, SOURCES / "Batches.java", endpoint(node)) as program:
        assert program.finish() == [
            b"sent 10",
            b"received 10 with their attributes",
            b"deleted 10",
            b"QueueDoesNotExistException AWS.SimpleQueueService.NonExistentQueue",
        ]


@pytest.mark.needs("sqs-go")
def test_a_go_worker_runs_over_tls_until_its_token_is_revoked(tmp_path):
    admin = Admin(tmp_path)
    with TlsNode(tmp_path, **with_sqs_port(**admin.settings())) as node:
        node.start()
        token = admin.create(node, "worker", publish=["jobs"], read=["jobs"])
        environment = {"AWS_SESSION_TOKEN": token, "SSL_CERT_FILE": str(node.ca.file)}
        with (
            Program(needs.sqs_go(), endpoint(node), "jobs", **environment) as worker,
            closing(connect(node, admin.token)) as client,
        ):
            wait_for(lambda: worker.lines() == [b"ready"])
            queue = Queue(client, "jobs")
            queue.send("é 🐍")
            wait_for(lambda: len(worker.lines()) == 2)
            queue.until_counts(0, 0, 0)
            assert admin.request(node, "DELETE", "/v1/users/worker").is_success
            assert worker.finish()[1:] == ["é 🐍".encode(), b"stopped: InvalidClientTokenId"]
        assert token not in node.log.read_text()
