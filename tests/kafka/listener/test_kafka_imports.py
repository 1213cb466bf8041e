"""The Kafka listener loads only what it needs."""

from tests.support.kafka.nodes import connect
from tests.support.nodes.cluster import nodes
from tests.support.ports import free_port

__all__ = ["nodes"]  # fixtures


def test_the_schema_library_does_not_load_hypothesis(nodes):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()), PYTHONPROFILEIMPORTTIME="1")
    with connect(node) as wire:
        assert wire.metadata().brokers
    assert "kio.static.primitive" in node.log.read_text()
    assert "hypothesis.internal" not in node.log.read_text()
