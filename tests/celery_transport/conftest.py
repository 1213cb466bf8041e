"""Fixtures shared by the tests of the Celery transport.

The integration suites of Celery and Kombu are not in this repository. Celery's takes the broker's
URL from ``TEST_BROKER``, uses Redis for results, and needs ``WORKER_LOGLEVEL=INFO``. Kombu's needs
subclasses with connection fixtures. A few of their tests expect behaviour that this transport
lacks: it fails over without changing Kombu's ``port``, keeps scheduled tasks in the broker, and
accepts only properties that have a JSON form.
"""

import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from kombu import Connection

from sprawl.client.sync import Client
from tests.celery_transport.deployment import broker_url
from tests.support.nodes.cluster import Nodes, close_and_report, nodes

__all__ = ["nodes"]  # fixtures


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, id="one-node"), pytest.param(4, id="cluster", marks=pytest.mark.long)],
)
def cluster(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    for made in close_and_report(Nodes(folder, no_failover=True), folder):
        if request.param == 1:
            yield [made.start("n0")]
        else:
            # This needs the extensions, which the run on Python 3.15 lacks.
            from tests.support.nodes.sharded import start_sharded

            yield start_sharded(made, request.param)


@pytest.fixture(scope="session")
def oldest_celery(tmp_path_factory):
    """A directory with the packages of the oldest supported Celery."""
    folder = tmp_path_factory.mktemp("oldest-celery")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--require-hashes"]
    requirements = Path(__file__).with_name("oldest-celery.txt")
    subprocess.run([*install, "--target", folder, "-r", requirements], check=True)
    return folder


@pytest.fixture(params=["installed", "oldest"])
def each_celery(request, monkeypatch):
    """Run the test's workers on the installed Celery, and on the oldest supported one."""
    if request.param == "oldest":
        folder = request.getfixturevalue("oldest_celery")
        monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


@pytest.fixture
def client(cluster):
    with Client(cluster[0].url) as opened:
        yield opened


@pytest.fixture
def namespace():
    return f"app-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def url(cluster, namespace):
    return broker_url(cluster, namespace)


@pytest.fixture
def connection(url):
    with Connection(url) as opened:
        yield opened
