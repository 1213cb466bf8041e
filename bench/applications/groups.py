"""Run 40 groups of one consumer and 12 partitions, which commit after every message.

One producer sends 1,000 messages a second in all. Latency runs from the send to the consumer's poll.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from statistics import quantiles

from confluent_kafka import Consumer, Producer

from bench.applications.brokers import TIMEOUT_S, Brokers, Start
from bench.nodes import until
from bench.peers.measure import Invalid, Sample
from bench.sustained import jvm
from bench.sustained.meter import Run

GROUPS, PARTITIONS, MESSAGES_PER_S = 40, 12, 1_000
PAYLOAD_BYTES = 128


class Workload:
    """The producer, and the latencies of the messages that it sent last."""

    def __init__(self, brokers: Brokers) -> None:
        self.topics = brokers.create_topics(GROUPS, PARTITIONS)
        self.latencies_us: list[float] = []
        self.is_stopped = threading.Event()
        self._brokers = brokers
        self._producer = Producer(brokers.config(linger_ms=0, enable_idempotence=True))

    def consume(self, topic: str) -> None:
        """Run one group's consumer until the workload is stopped."""
        config = self._brokers.config(
            group_id=topic, enable_auto_commit=False, auto_offset_reset="earliest"
        )
        with closing(Consumer(config)) as consumer:
            consumer.subscribe([topic])
            while not self.is_stopped.is_set():
                if (message := consumer.poll(0.5)) is None:
                    continue
                if message.error():
                    raise Invalid(f"a consumer failed: {message.error()}")
                latency_ns = time.monotonic_ns() - int(message.value())
                consumer.commit(message, asynchronous=False)
                self.latencies_us.append(latency_ns / 1e3)

    def produce(self, seconds: float) -> int:
        """Send at the fixed rate, wait until every message is committed, and return the count."""
        self.latencies_us.clear()
        count, start_s = round(seconds * MESSAGES_PER_S), time.monotonic()
        for number in range(count):
            time.sleep(max(0, start_s + number / MESSAGES_PER_S - time.monotonic()))
            turn, group = divmod(number, GROUPS)
            payload = str(time.monotonic_ns()).ljust(PAYLOAD_BYTES)
            self._producer.produce(self.topics[group], payload, partition=turn % PARTITIONS)
            self._producer.poll(0)
        self._producer.flush(TIMEOUT_S)
        until(lambda: len(self.latencies_us) == count, TIMEOUT_S)
        return count


def measure(run: Run, *, start: Start) -> Sample:
    """Return the server CPU time per message, and the end-to-end latency."""
    with start(run) as brokers, ThreadPoolExecutor(GROUPS) as pool:
        workload = Workload(brokers)
        consumers = [pool.submit(workload.consume, topic) for topic in workload.topics]
        try:
            workload.produce(jvm.STEP_S)
            sample = brokers.measure(partial(workload.produce, run.seconds), run.warmup_s_max)
        finally:
            workload.is_stopped.set()
            for consumer in consumers:
                consumer.result()
        percentiles = quantiles(workload.latencies_us, n=100)
        return sample | {"p50_us": percentiles[49], "p99_us": percentiles[98]}
