"""Read a partition's records one by one."""

import time
from collections.abc import Iterator
from threading import Event
from typing import Final

from confluent_kafka import Message, TopicPartition

from sprawl.errors import Expired, Unavailable
from sprawl.mirror import records
from sprawl.mirror.consumer import create_consumer
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Partition

_STALL_S_MAX: Final = 60
_POLL_MS: Final = 20


class Reader:
    """Reads one partition of a cluster at a time."""

    def __init__(self, cluster: KafkaCluster, is_cancelled: Event) -> None:
        self._cluster, self._is_cancelled = cluster, is_cancelled
        self._consumer = create_consumer(cluster.config, _POLL_MS)

    def close(self) -> None:
        """Close the consumer."""
        self._consumer.close()

    async def list_range(self, partition: Partition) -> range:
        """Return a partition's offsets. Raise SprawlError."""
        return (await self._cluster.offsets_of(partition)).readable

    def read(self, partition: Partition, offset: int) -> Iterator[records.Record]:
        """Yield the committed records from an offset on. Blocks, and raises SprawlError."""
        self._consumer.assign([TopicPartition(*partition, offset)])
        polled: list[Message] = []
        progress_s = time.monotonic()
        while time.monotonic() < progress_s + _STALL_S_MAX and not self._is_cancelled.is_set():
            polled = self._consumer.consume(records.next_poll_size(polled), _POLL_MS / 1000)
            for origin, messages in records.split_messages(polled):
                if origin != partition:
                    continue
                if not (error := messages[0].error()):
                    yield from records.to_records(messages)
                    progress_s = time.monotonic()
                elif error.name() == "_PARTITION_EOF":
                    return
                else:
                    kind = Expired if error.name() == "_AUTO_OFFSET_RESET" else Unavailable
                    raise kind(f"cannot read {self._cluster.description}: {error.str()}")
        raise Unavailable(f"{self._cluster.description} sent nothing for {_STALL_S_MAX} s")
