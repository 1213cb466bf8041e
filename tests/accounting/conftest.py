"""Fixtures of the accounting test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kafka.nodes import KafkaNodes
from tests.support.nodes.cluster import Nodes, close_and_report


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """Nodes with Kafka listeners, because only a Kafka producer can leave a transaction open."""
    yield from close_and_report(KafkaNodes(tmp_path), tmp_path)
