"""The mixed load: open-loop publishers, their consumers and a reader of old offsets."""

import asyncio
import itertools
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaError

from bench.peers.measure import Invalid
from bench.soak.jobs import JobQueue
from bench.soak.ledger import Ledger
from sprawl.client import Client, Producer, Receipt
from sprawl.errors import SprawlError

_log = logging.getLogger(__name__)

PARTITIONS = 3
BATCH = 100
# Requests per second.
SINGLE_RATE, BATCH_RATE, JOB_RATE, KAFKA_RATE, OLD_READ_RATE = 50, 4, 2, 2, 2
# Old reads and the final scan stay this far from the retention limit.
RETENTION_MARGIN_S = 20.0


class Workload:
    """Generates the load and records its outcomes."""

    def __init__(
        self, client: Client, job_producer: Producer, producer: AIOKafkaProducer, retention_s: float
    ) -> None:
        self.singles, self.batches = Ledger("singles", 128), Ledger("batches", 1024)
        #: Requests that failed after the client's retries, and wrong deliveries, by error.
        self.errors: Counter[str] = Counter()
        self.jobs = JobQueue(client, job_producer, self.errors)
        self.records = Ledger("records", 1024)
        self.ledgers = (self.singles, self.batches, self.jobs.ledger, self.records)
        #: Latencies of single publishes, from their scheduled time. The sampler clears the list.
        self.latencies_s: list[float] = []
        self.reads_by_tier: Counter[str] = Counter()
        self._client = client
        self._producer = producer
        self._readable_s = retention_s - RETENTION_MARGIN_S
        # The send time, number and receipt of the first message of each retained batch.
        self._history: deque[tuple[float, int, Receipt]] = deque()

    async def publish(self, seconds: float, load: float) -> None:
        """Run the publishers and old reads, and wait for their last responses."""
        async with asyncio.TaskGroup() as tasks:
            for rate, request in (
                (SINGLE_RATE, self._publish_single),
                (BATCH_RATE, self._publish_batch),
                (JOB_RATE, self.jobs.publish),
                (KAFKA_RATE, self._produce),
                (OLD_READ_RATE, self._read_old),
            ):
                tasks.create_task(self._repeat(request, rate * load, seconds))

    def consumers(self) -> list[Coroutine[Any, Any, None]]:
        """Return one consumer per topic. Each runs until it is cancelled."""
        streams = (self.singles, self.batches, self.records)
        return [*map(self._follow, streams), self.jobs.work(), self.jobs.read_dead_letters()]

    def backlogs(self) -> dict[str, int]:
        """Return the number of acknowledged messages that are not delivered yet, by topic."""
        return {one.topic: one.count_missing(one.delivered) for one in self.ledgers}

    def count_undelivered(self) -> int:
        return sum(self.backlogs().values())

    async def count_unreadable(self) -> int:
        """Read all topics from the start, and count missing messages that should be retained."""
        missing = 0
        for ledger in self.ledgers:
            found = bytearray(len(ledger.delivered))
            # Retention continues during the scan, so gaps at the start are expected.
            async for page in self._client.read(ledger.topic, follow=False, on_gap="skip").pages():
                for message in page:
                    found[ledger.number_of(message.data)] = 1
            missing += ledger.count_missing(found, time.monotonic() - self._readable_s)
        return missing

    async def _repeat(
        self, request: Callable[[float], Awaitable[None]], rate: float, seconds: float
    ) -> None:
        """Start requests on schedule, whether or not earlier ones have completed."""

        async def attempt(due_s: float) -> None:
            try:
                await request(due_s)
            except (SprawlError, KafkaError) as error:
                self.errors[f"{request.__name__.lstrip('_')}: {type(error).__name__}"] += 1
                _log.exception("A request failed after %.1f s", time.monotonic() - due_s)

        start_s = time.monotonic() + random.random() / rate
        async with asyncio.TaskGroup() as tasks:
            for due_s in itertools.islice(itertools.count(start_s, 1 / rate), int(seconds * rate)):
                await asyncio.sleep(due_s - time.monotonic())
                tasks.create_task(attempt(due_s))

    async def _publish_single(self, due_s: float) -> None:
        numbers, [data] = self.singles.allocate(1, due_s)
        await self._client.publish(self.singles.topic, data)
        self.latencies_s.append(time.monotonic() - due_s)
        self.singles.acknowledge(numbers)

    async def _publish_batch(self, due_s: float) -> None:
        numbers, payloads = self.batches.allocate(BATCH, due_s)
        receipts = await self._client.publish_batch(self.batches.topic, payloads)
        self.batches.acknowledge(numbers)
        self._history.append((due_s, numbers[0], receipts[0]))

    async def _produce(self, due_s: float) -> None:
        numbers, payloads = self.records.allocate(BATCH, due_s)
        topic, partition = self.records.topic, numbers[0] // BATCH % PARTITIONS
        pending = [await self._producer.send(topic, data, partition=partition) for data in payloads]
        await asyncio.gather(*pending)
        self.records.acknowledge(numbers)

    async def _read_old(self, due_s: float) -> None:
        """Read from a random retained offset, and count the read for the tier that stores it."""
        while self._history and self._history[0][0] < due_s - self._readable_s:
            self._history.popleft()
        if not self._history:
            return
        _, number, receipt = random.choice(self._history)
        reader = self._client.read(
            receipt.topic,
            from_=f"offset:{receipt.offset}",
            partition=receipt.partition,
            follow=False,
            limit=BATCH,
        )
        found = [self.batches.number_of(message.data) async for message in reader]
        if found[:1] != [number]:
            raise Invalid(f"expected message {number} at {receipt.id}, got {found[:1]}")
        self.reads_by_tier[(await self._client.explain(receipt.id)).tier] += 1

    async def _follow(self, ledger: Ledger) -> None:
        async for page in self._client.read(ledger.topic).pages():
            for message in page:
                ledger.delivered[ledger.number_of(message.data)] = 1
