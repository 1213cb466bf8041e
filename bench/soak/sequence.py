"""A fast stream of small numbered messages, checked for loss, duplicates and order.

An idempotent librdkafka producer numbers each partition's messages from 0. One consumer follows it,
and one per partition stays far enough behind to read from the bucket. Each must see every number
once and in order. The stream runs in its own process, so that it does not delay the latency probes.
"""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

TOPIC = "sequence"
PARTITIONS = 6
MESSAGE_BYTES = 32
STEP_S = 0.1
DRAIN_S = 180.0
_DIGITS = b"%%0%dd" % MESSAGE_BYTES


@dataclass(frozen=True)
class Plan:
    """The stream's brokers, duration, messages per second, and the second consumer's delay."""

    servers: str
    seconds: float
    rate: int
    delay_s: float


class Checker:
    """Counts the messages that do not continue their partition's sequence."""

    def __init__(self) -> None:
        self.next = [0] * PARTITIONS
        self.faults: Counter[str] = Counter()

    def check(self, partition: int, number: int) -> None:
        """Record the next message that a consumer received from a partition."""
        expected = self.next[partition]
        if number < expected:
            self.faults["duplicated or reordered"] += 1
            return
        if number > expected:
            self.faults["skipped"] += number - expected
        self.next[partition] = number + 1

    @property
    def position(self) -> int:
        """The number of messages that were read or skipped."""
        return sum(self.next)


class _Reader:
    def __init__(self, name: str, servers: str, partitions: Sequence[int]) -> None:
        self.name = name
        self.checker = Checker()
        self._partitions_count = len(partitions)
        self._consumer = Consumer(
            {
                "bootstrap.servers": servers,
                "group.id": "unused",
                "enable.auto.commit": False,
                "auto.offset.reset": "error",
                "check.crcs": True,
                "fetch.queue.backoff.ms": 100,
                "log_level": 2,
            }
        )
        self._consumer.assign(
            [TopicPartition(TOPIC, index, OFFSET_BEGINNING) for index in partitions]
        )

    def count_missing(self, end: int) -> int:
        """Return how many messages are unread if each partition ends at the number ``end``."""
        return end * self._partitions_count - self.checker.position

    def read_until(self, end: int) -> None:
        """Check prefetched messages, until the partitions have reached ``end`` on average."""
        check = self.checker.check
        while (wanted := min(self.count_missing(end), 10_000)) > 0:
            messages: list[Any] = self._consumer.consume(wanted, 0)
            if not messages:
                return
            for message in messages:
                if error := message.error():
                    self.checker.faults[f"{error.name()}: {error.str()}"] += 1
                else:
                    check(message.partition(), int(message.value()))

    def close(self) -> None:
        self._consumer.close()


def run(plan: Plan) -> dict[str, Any]:
    """Run the stream. Return the number of messages sent, and the faults by kind."""
    faults: Counter[str] = Counter()
    producer = Producer(
        {
            "bootstrap.servers": plan.servers,
            "enable.idempotence": True,
            "linger.ms": 50,
            "queue.buffering.max.messages": 0,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: faults.update([f"producer: {error.name()}"]),
            "log_level": 2,
        }
    )
    tail = _Reader("tail", plan.servers, range(PARTITIONS))
    # One slow consumer favours the brokers that respond first, so some partitions would expire.
    delayed = [_Reader("delayed", plan.servers, [index]) for index in range(PARTITIONS)]
    start_s, numbered = time.monotonic(), 0
    numbers_count = int(plan.seconds * plan.rate / PARTITIONS)
    while numbered < numbers_count:
        elapsed_s = time.monotonic() - start_s
        due = min(int(elapsed_s * plan.rate / PARTITIONS), numbers_count)
        values = [_DIGITS % number for number in range(numbered, due)]
        for partition in range(PARTITIONS):
            for value in values:
                producer.produce(TOPIC, value, None, partition)
        numbered = due
        producer.poll(0)
        tail.read_until(numbered)
        for reader in delayed:
            reader.read_until(int((elapsed_s - plan.delay_s) * plan.rate / PARTITIONS))
        time.sleep(STEP_S)
    deadline_s = time.monotonic() + DRAIN_S
    faults["producer: unacknowledged"] = producer.flush(DRAIN_S)
    readers = [tail, *delayed]
    while time.monotonic() < deadline_s and any(one.count_missing(numbered) > 0 for one in readers):
        for reader in readers:
            reader.read_until(numbered)
        time.sleep(STEP_S)
    # A duplicate can follow the last message.
    time.sleep(1)
    for reader in readers:
        reader.read_until(numbered + 1)
        reader.close()
        reader.checker.faults["not received"] = reader.count_missing(numbered)
        faults.update({f"{reader.name}: {kind}": n for kind, n in reader.checker.faults.items()})
    return {"sent": numbered * PARTITIONS, "faults": dict(+faults)}
