"""Compare each node's Kafka metadata, which it caches, and its leaders' offsets with the model."""

from collections.abc import Iterator

from sprawl.kafka.topic_ids import topic_uuid
from tests.accounting.client import Client
from tests.accounting.deployment import Deployment
from tests.accounting.model import Model, Topic, Violation
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import LIST_OFFSETS, Wire

_EARLIEST, _LATEST = -2, -1


def differences(deployment: Deployment, model: Model) -> Iterator[Violation]:
    """Describe what a Kafka client would get wrong. This may fail briefly after a change."""
    known = {topic_uuid(topic.id): topic for topic in model.topics}
    expected = {uuid: topic.name for uuid, topic in known.items() if not topic.is_deleted}
    leaders: dict[tuple[Topic, int, int | None], None] = {}
    for node in deployment.running:
        with connect(node) as wire:
            _log_in(deployment, wire)
            metadata = wire.metadata(version=12)
        topics = [one for one in metadata.topics if one.topic_id in known]
        if (listed := {one.topic_id: one.name for one in topics}) != expected:
            yield Violation(f"{node.name} lists the Kafka topics {listed}, not {expected}", "G3")
        ports = {broker.node_id: broker.port for broker in metadata.brokers}
        leaders |= {
            (known[one.topic_id], row.partition_index, ports.get(row.leader_id)): None
            for one in topics
            for row in one.partitions
        }
    for topic, partition, port in leaders:
        found = port and _offset_range(deployment, port, topic.name, partition)
        offsets = [
            message.offset
            for message in topic.readable
            if message.partition == partition and not model.may_differ_between_replicas(message)
        ]
        if found is None or not all(offset in found for offset in offsets):
            detail = f"port {port} has {found} of {topic.name}/{partition}, expected {offsets}"
            yield Violation(detail, "G3")


def group_differences(client: Client, model: Model) -> Iterator[Violation]:
    for topic in model.live_topics:
        if topic.group_offsets:
            rows = client.request("GET", topic.group_path).json().get("partitions", [])
            committed = {row["partition"]: row["committed_offset"] for row in rows}
            if not committed.items() >= topic.group_offsets.items():
                detail = f"{topic.group} has {committed}, expected {topic.group_offsets}"
                yield Violation(detail, "G7")


def _log_in(deployment: Deployment, wire: Wire) -> None:
    if deployment.admin is not None:
        assert not wire.login(deployment.admin.token).error_code


def _offset_range(deployment: Deployment, port: int, topic: str, partition: int) -> range | None:
    """Return a partition's offsets, or None if the broker is down or does not lead it."""

    def list_offset(wire: Wire, timestamp: int) -> int:
        partitions = [{"partition_index": partition, "timestamp": timestamp}]
        request = {"replica_id": -1, "topics": [{"name": topic, "partitions": partitions}]}
        return wire.call(LIST_OFFSETS, 6, request).topics[0].partitions[0].offset

    try:
        with Wire(port) as wire:
            _log_in(deployment, wire)
            start, end = list_offset(wire, _EARLIEST), list_offset(wire, _LATEST)
    except ConnectionRefusedError:
        return None
    return range(start, end) if min(start, end) >= 0 else None
