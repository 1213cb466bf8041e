"""Restart 1,000 consumers together: 100 groups of ten, each on a topic of ten partitions.

A restart lasts from the first consumer's stop until every new consumer has its one partition. The
client is aiokafka, because librdkafka would need over 4,000 threads.
"""

import asyncio

import uvloop
from aiokafka import AIOKafkaConsumer

from bench.applications.brokers import TIMEOUT_S, Brokers, Start
from bench.peers.measure import Sample
from bench.sustained.meter import Run

GROUPS, MEMBERS = 100, 10
WARMUP_RESTARTS = 3
# At the default of 500 ms, empty fetches would saturate the one client process.
FETCH_WAIT_MS = 10_000


class Consumers:
    """The consumers of all groups."""

    def __init__(self, brokers: Brokers) -> None:
        self._address = brokers.config()["bootstrap.servers"]
        self._topics = brokers.create_topics(GROUPS, MEMBERS)
        self._consumers: list[AIOKafkaConsumer] = []

    async def stop(self) -> None:
        """Make every consumer leave its group."""
        stopping, self._consumers = self._consumers, []
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(consumer.stop() for consumer in stopping))

    async def restart(self) -> int:
        """Replace all consumers, and return their number once the groups are stable."""
        await self.stop()
        self._consumers = [
            AIOKafkaConsumer(
                topic,
                bootstrap_servers=self._address,
                group_id=topic,
                fetch_max_wait_ms=FETCH_WAIT_MS,
                session_timeout_ms=45_000,
            )
            for topic in self._topics
            for _ in range(MEMBERS)
        ]
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(consumer.start() for consumer in self._consumers))
            while True:
                if all(len(consumer.assignment()) == 1 for consumer in self._consumers):
                    return len(self._consumers)
                await asyncio.sleep(0.05)


def measure(run: Run, *, start: Start) -> Sample:
    """Return the consumers restarted per second, and the server CPU time for each."""
    with start(run) as brokers, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        consumers = Consumers(brokers)
        try:
            for _ in range(WARMUP_RESTARTS):
                runner.run(consumers.restart())
            return brokers.measure(lambda: runner.run(consumers.restart()), run.warmup_s_max)
        finally:
            runner.run(consumers.stop())
