"""Inspect and read the benchmark topic through the Kafka protocol, on Sprawl or Kafka."""

import time
from dataclasses import dataclass

from bench.nodes import until
from bench.peers.measure import Invalid, run_load
from bench.sustained.credentials import Credentials, connect
from bench.sustained.meter import Load
from tests.support.kafka.wire import LIST_OFFSETS

NAME = "t"
PARTITIONS = 6
EARLIEST, LATEST = -2, -1
# Longer than the interval at which either broker applies retention.
RETENTION_INTERVAL_S = 1.5
# The end of the load generator's message for this error code.
OFFSET_OUT_OF_RANGE = "Kafka error 1"


@dataclass(frozen=True)
class Topic:
    """The Kafka port of each partition's leader."""

    ports: tuple[int, ...]
    name: str = NAME
    credentials: Credentials | None = None

    @classmethod
    def find(
        cls, port: int, replicas: int, name: str = NAME, credentials: Credentials | None = None
    ) -> Topic:
        """Wait until every partition has a leader and ``replicas`` in-sync replicas."""
        ports: list[int] = []

        def is_ready() -> bool:
            with connect(port, credentials) as wire:
                metadata = wire.metadata(name, allow_auto_topic_creation=False)
            brokers = {broker.node_id: broker.port for broker in metadata.brokers}
            partitions = sorted(metadata.topics[0].partitions, key=lambda one: one.partition_index)
            ports[:] = [brokers.get(one.leader_id, 0) for one in partitions]
            is_in_sync = all(len(one.isr_nodes) == replicas for one in partitions)
            is_led = bool(ports) and all(ports)
            return (
                is_in_sync
                and is_led
                and min(cls(tuple(ports), name, credentials).offsets(LATEST)) >= 0
            )

        until(is_ready)
        return cls(tuple(ports), name, credentials)

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.ports]

    def offsets(self, timestamp: int) -> list[int]:
        """Return the ``EARLIEST`` or ``LATEST`` offset of each partition, or -1 after an error."""
        found = {}
        for port in set(self.ports):
            partitions = [
                {"partition_index": index, "timestamp": timestamp}
                for index, leader in enumerate(self.ports)
                if leader == port
            ]
            request = {"replica_id": -1, "topics": [{"name": self.name, "partitions": partitions}]}
            with connect(port, self.credentials) as wire:
                [response] = wire.call(LIST_OFFSETS, 6, request).topics
            found |= {one.partition_index: one.offset for one in response.partitions}
        return [found[index] for index in range(len(self.ports))]

    def fetch_load(self, size: int, sent: int) -> Load:
        """Return the load that reads and verifies every retained message."""
        starts, ends = (",".join(map(str, self.offsets(at))) for at in (EARLIEST, LATEST))
        return Load(f"kafka-fetch --starts {starts} --ends {ends} --messages {sent}", size)

    def read_back(self, size: int, sent: int) -> int:
        """Verify every retained message, and return their count.

        Retention may still delete messages during the read, which then starts again.
        """
        while True:
            time.sleep(RETENTION_INTERVAL_S)
            starts = self.offsets(EARLIEST)
            try:
                count: int = run_load(self.fetch_load(size, sent).command(self.addresses))["total"]
            except Invalid as error:
                if not str(error).endswith(OFFSET_OUT_OF_RANGE) or self.offsets(EARLIEST) == starts:
                    raise
            else:
                if self.offsets(EARLIEST) == starts:
                    break
        retained = sum(self.offsets(LATEST)) - sum(starts)
        if not retained or count != retained:
            raise Invalid(f"read back {count} of {retained} retained messages")
        return count
