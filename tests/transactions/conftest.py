"""Fixtures of the tests for transactions over HTTP."""

import uuid
from contextlib import closing

import httpx
import pytest

from tests.support.kafka.nodes import KafkaNodes
from tests.support.nodes.cluster import nodes

__all__ = ["nodes"]


@pytest.fixture(scope="package")
def node(tmp_path_factory):
    with closing(KafkaNodes(tmp_path_factory.mktemp("node"))) as started:
        shared = started.start("n0", SPRAWL_ENABLE_AI="false", SPRAWL_LOG_FORMAT="json")
        yield shared
        assert "Traceback" not in shared.log.read_text()


@pytest.fixture
def http(node):
    with httpx.Client(base_url=node.url, timeout=60) as client:
        yield client


@pytest.fixture
def topics():
    """Return two unused topic names."""
    suffix = uuid.uuid4().hex[:8]
    return f"orders-{suffix}", f"payments-{suffix}"
