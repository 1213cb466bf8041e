"""Repeat one request at a time against 200 topics of ten partitions, and check each response."""

import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

from confluent_kafka import OFFSET_END, Consumer, KafkaException, Producer, TopicPartition

from bench.applications.brokers import TIMEOUT_S, Brokers, Start
from bench.nodes import until
from bench.peers.measure import Invalid, Sample
from bench.sustained import jvm
from bench.sustained.meter import Run

TOPICS, PARTITIONS, GROUP_PARTITIONS = 200, 10, 100


class Requests:
    """Sends the measured requests. Each method returns whether the response is correct."""

    def __init__(self, consumer: Consumer, partitions: list[tuple[str, int]]) -> None:
        self._consumer = consumer
        self._partitions = partitions
        self._offset = 0

    def _at(self, offset: int, count: int | None = None) -> list[TopicPartition]:
        return [TopicPartition(*partition, offset) for partition in self._partitions[:count]]

    def list_topics(self) -> bool:
        return len(self._consumer.list_topics(timeout=TIMEOUT_S).topics) >= TOPICS

    def list_ends(self) -> bool:
        ends = self._consumer.offsets_for_times(self._at(OFFSET_END), TIMEOUT_S)
        return all(end.offset == 1 for end in ends)

    def commit_offsets(self, count: int) -> bool:
        self._offset += 1
        results = self._consumer.commit(offsets=self._at(self._offset, count), asynchronous=False)
        return not any(result.error for result in results)

    def fetch_offsets(self) -> bool:
        found = self._consumer.committed(self._at(0, GROUP_PARTITIONS), TIMEOUT_S)
        return all(one.offset == self._offset for one in found)


def _fill_partitions(brokers: Brokers) -> list[tuple[str, int]]:
    """Create the topics, with one record in each partition."""
    topics = brokers.create_topics(TOPICS, PARTITIONS)
    partitions = [(topic, index) for topic in topics for index in range(PARTITIONS)]
    producer = Producer(brokers.config(enable_idempotence=True))
    for topic, index in partitions:
        producer.produce(topic, b"x", partition=index)
    if unsent := producer.flush(TIMEOUT_S):
        raise Invalid(f"{unsent} records were not acknowledged")
    return partitions


def _succeeds(send: Callable[[], bool]) -> bool:
    with suppress(KafkaException):
        return send()
    return False


def _repeat(send: Callable[[], bool], seconds: float) -> int:
    count, end_s = 0, time.monotonic() + seconds
    while time.monotonic() < end_s:
        if not send():
            raise Invalid(f"wrong response to {send}")
        count += 1
    return count


def measure(run: Run, *, start: Start) -> dict[str, Sample]:
    """Return one sample for each kind of request."""
    with start(run) as brokers, closing(Consumer(brokers.config(group_id="g"))) as consumer:
        requests, samples = Requests(consumer, _fill_partitions(brokers)), {}
        sends: dict[str, Callable[[], bool]] = {
            "metadata": requests.list_topics,
            "list-offsets": requests.list_ends,
            "commit-1": partial(requests.commit_offsets, 1),
            "commit-100": partial(requests.commit_offsets, GROUP_PARTITIONS),
            "offset-fetch": requests.fetch_offsets,
        }
        for name, send in sends.items():
            until(partial(_succeeds, send), TIMEOUT_S)
            _repeat(send, jvm.STEP_S)
            work = partial(_repeat, send, run.seconds)
            samples[name] = brokers.measure(work, run.warmup_s_max / len(sends))
        return samples
