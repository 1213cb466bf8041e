"""Read a partition's records one by one."""

import time
from collections.abc import Iterator
from threading import Event
from typing import Final

from confluent_kafka import Message, TopicPartition

from sprawl.errors import Expired, Unavailable
from sprawl.mirror import records
from sprawl.mirror.consumer import ClientErrors, create_consumer, long_fetch_wait_ms
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Partition

_STALL_S_MAX: Final = 60
_POLL_MS: Final = 20
# Records that take this long to arrive may be in a remote tier.
_SLOW_FETCH_S: Final = 3


class Reader:
    """Reads one partition of a cluster at a time."""

    def __init__(self, cluster: KafkaCluster, is_cancelled: Event) -> None:
        self._cluster, self._is_cancelled = cluster, is_cancelled
        self._errors, self._fetch_wait_ms = ClientErrors(), _POLL_MS
        self._consumer = create_consumer(cluster.config, _POLL_MS, self._errors)

    def close(self) -> None:
        """Close the consumer."""
        self._consumer.close()

    async def list_range(self, partition: Partition) -> range:
        """Return a partition's offsets. Raise SprawlError."""
        return (await self._cluster.offsets_of(partition)).readable

    def read(self, partition: Partition, offset: int) -> Iterator[records.Record]:
        """Yield the committed records from an offset on. Blocks, and raises SprawlError."""
        self._assign(partition, offset, _POLL_MS)
        polled: list[Message] = []
        progress_s = time.monotonic()
        while time.monotonic() < progress_s + _STALL_S_MAX and not self._is_cancelled.is_set():
            if self._fetch_wait_ms == _POLL_MS and time.monotonic() > progress_s + _SLOW_FETCH_S:
                self._assign(partition, offset, long_fetch_wait_ms(self._cluster.config))
            polled = self._consumer.consume(records.next_poll_size(polled), _POLL_MS / 1000)
            for origin, messages in records.split_messages(polled):
                if origin != partition:
                    continue
                if not (error := messages[0].error()):
                    yield from records.to_records(messages)
                    offset, progress_s = messages[-1].offset() + 1, time.monotonic()
                    self._errors.clear()
                elif error.name() == "_PARTITION_EOF":
                    return
                else:
                    kind = Expired if error.name() == "_AUTO_OFFSET_RESET" else Unavailable
                    raise kind(f"cannot read {self._cluster.description}: {error.str()}")
        raise Unavailable(
            f"{self._cluster.description} sent nothing for {_STALL_S_MAX} s{self._errors.suffix}"
        )

    def _assign(self, partition: Partition, offset: int, fetch_wait_ms: int) -> None:
        if fetch_wait_ms != self._fetch_wait_ms:
            consumer = create_consumer(self._cluster.config, fetch_wait_ms, self._errors)
            self._consumer.close()
            self._consumer, self._fetch_wait_ms = consumer, fetch_wait_ms
        self._consumer.assign([TopicPartition(*partition, offset)])
