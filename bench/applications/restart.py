"""Restart 1,000 consumers together: 100 groups of ten, each on a topic of ten partitions.

A restart lasts from the first consumer's close until every new consumer has its one partition.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from confluent_kafka import Consumer

from bench.applications.brokers import TIMEOUT_S, Brokers, Start
from bench.nodes import until
from bench.peers.measure import Sample
from bench.sustained.meter import Run

GROUPS, MEMBERS = 100, 10
WARMUP_RESTARTS = 3


class Consumers:
    """The consumers of all groups."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._topics = brokers.create_topics(GROUPS, MEMBERS)
        self._consumers: list[Consumer] = []

    def close(self) -> None:
        """Make every consumer leave its group."""
        with ThreadPoolExecutor(GROUPS) as pool:
            list(pool.map(Consumer.close, self._consumers))
        self._consumers.clear()

    def restart(self) -> int:
        """Replace all consumers, and return their number once the groups are stable."""
        self.close()
        topics = [topic for topic in self._topics for _ in range(MEMBERS)]
        self._consumers += (Consumer(self._brokers.config(group_id=topic)) for topic in topics)
        for consumer, topic in zip(self._consumers, topics, strict=True):
            consumer.subscribe([topic])
        until(self._is_stable, TIMEOUT_S)
        return len(self._consumers)

    def _is_stable(self) -> bool:
        for consumer in self._consumers:
            consumer.poll(0)
        return all(len(consumer.assignment()) == 1 for consumer in self._consumers)


def measure(run: Run, *, start: Start) -> Sample:
    """Return the consumers restarted per second, and the server CPU time for each."""
    with start(run) as brokers, closing(Consumers(brokers)) as consumers:
        for _ in range(WARMUP_RESTARTS):
            consumers.restart()
        return brokers.measure(consumers.restart)
