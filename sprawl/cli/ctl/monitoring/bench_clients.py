"""Producers and consumers for ``sprawlctl bench``.

At a fixed rate, latency is measured from the scheduled send time to avoid coordinated omission.
Each payload identifies its sender and sequence number so that consumers can detect loss and
duplicates. Warm-up messages are checked but not measured.
"""

import asyncio
import math
import struct
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from sprawl.client import Client, Delivery, Message
from sprawl.client.bounds import RECONNECT_S_MAX
from sprawl.errors import SprawlError
from sprawl.limits import SUBSCRIPTION_IN_FLIGHT_MAX

PAYLOAD_HEADER: Final = struct.Struct("<QIQQ")
"""Run id, sender, sequence number and scheduled time in monotonic nanoseconds."""

_TICK_S: Final = 0.001
_SEND_CHUNK_MESSAGES: Final = 256
_LOG_BUCKET_GROWTH_FACTOR: Final = math.log(1.01)


class Histogram:
    """Counts values in logarithmic buckets."""

    def __init__(self) -> None:
        self.count = 0
        self.max_ns = 0
        self._buckets: Counter[int] = Counter()

    def add(self, value_ns: int, weight: int = 1) -> None:
        """Record ``value_ns`` ``weight`` times. Values below 1 count as 1."""
        value_ns = max(value_ns, 1)
        self._buckets[math.ceil(math.log(value_ns) / _LOG_BUCKET_GROWTH_FACTOR)] += weight
        self.count += weight
        self.max_ns = max(self.max_ns, value_ns)

    def quantile_ns(self, fraction: float) -> int:
        """Return the quantile for ``fraction`` (0 to 1), or 0 if the histogram is empty."""
        wanted = math.ceil(fraction * self.count)
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= wanted:
                return min(math.ceil(math.exp(bucket * _LOG_BUCKET_GROWTH_FACTOR)), self.max_ns)
        return 0

    def milliseconds(self) -> dict[str, float]:
        """Return p50, p90, p99, p99.9 and the maximum in milliseconds."""
        fractions = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}
        found = {name: self.quantile_ns(fraction) / 1e6 for name, fraction in fractions.items()}
        return {
            name: round(value, 3) for name, value in (found | {"max": self.max_ns / 1e6}).items()
        }


@dataclass
class Plan:
    """Benchmark parameters. A ``rate`` of 0 is unlimited."""

    topic: str
    run: int
    clients: int
    size: int
    batch: int
    rate: float
    duration_s: float
    warmup_s: float
    durability: str | None


@dataclass
class Totals:
    """Counters and latencies collected during a run."""

    sent: int = 0
    acknowledged: int = 0
    measured: int = 0
    errors: int = 0
    received: int = 0
    received_measured: int = 0
    duplicates: int = 0
    first_error: str = ""
    acks: Histogram = field(default_factory=Histogram)
    end_to_end: Histogram = field(default_factory=Histogram)
    sequences: dict[int, set[int]] = field(default_factory=dict)

    @property
    def lost(self) -> int:
        """The number of messages acknowledged but not received."""
        return sum(len(missing) for missing in self.sequences.values())


class Sender:
    """A client that publishes according to a plan."""

    def __init__(self, client: Client, plan: Plan, number: int, totals: Totals) -> None:
        self._client = client
        self._plan = plan
        self._number = number
        self._totals = totals
        self._unreceived_sequences = totals.sequences.setdefault(number, set())
        self._sequence = 0
        self._payload_padding = bytes(max(0, plan.size - PAYLOAD_HEADER.size))
        self._start_ns = 0

    async def run(self, start_ns: int, *, track_loss: bool) -> None:
        """Publish for the planned duration. ``track_loss`` records acknowledged sequences."""
        plan = self._plan
        self._start_ns = start_ns
        end_ns = start_ns + int((plan.warmup_s + plan.duration_s) * 1e9)
        size = max(plan.size, PAYLOAD_HEADER.size) + 24
        rate = plan.rate / plan.clients
        async with self._client.producer(
            linger_ms=0 if plan.batch == 1 else 1,
            max_batch_bytes=min(max(plan.batch * size, 1), 8 * 1024 * 1024),
            durability=plan.durability,
            max_in_flight=max(plan.batch * 8, 1) if not rate else 1_000_000,
        ) as producer:
            while (now_ns := time.monotonic_ns()) < end_ns:
                if rate:
                    due = int((now_ns - start_ns) * rate / 1e9) + 1 - self._sequence
                else:
                    due = min(await producer.ready(), max(_SEND_CHUNK_MESSAGES, plan.batch))
                    now_ns = time.monotonic_ns()
                for _ in range(max(due, 0)):
                    planned_ns = now_ns
                    if rate:
                        planned_ns = start_ns + int(self._sequence * 1e9 / rate)
                    header = PAYLOAD_HEADER.pack(plan.run, self._number, self._sequence, planned_ns)
                    delivery = producer.publish_nowait(plan.topic, header + self._payload_padding)
                    self._track_delivery(delivery, planned_ns, track_loss=track_loss)
                    self._sequence += 1
                await asyncio.sleep(_TICK_S if rate else 0)
            try:
                await producer.flush()
            except SprawlError as error:
                self._totals.first_error = self._totals.first_error or error.detail

    def _track_delivery(self, delivery: Delivery, planned_ns: int, *, track_loss: bool) -> None:
        self._totals.sent += 1
        sequence = self._sequence
        delivery.add_done_callback(
            lambda done: self._on_ack(done, sequence, planned_ns, track_loss=track_loss)
        )

    def _on_ack(
        self, delivery: Delivery, sequence: int, planned_ns: int, *, track_loss: bool
    ) -> None:
        totals = self._totals
        if delivery.exception() is not None:
            totals.errors += 1
            return
        totals.acknowledged += 1
        if track_loss:
            self._unreceived_sequences.add(sequence)
        if planned_ns >= self._start_ns + int(self._plan.warmup_s * 1e9):
            totals.measured += 1
            totals.acks.add(time.monotonic_ns() - planned_ns)


class DeliveryChecker:
    """Compares received messages with acknowledged ones."""

    def __init__(self, plan: Plan, totals: Totals) -> None:
        self._plan = plan
        self._totals = totals
        self._received_sequences: set[tuple[int, int]] = set()
        self._arrived = asyncio.Event()
        self.start_ns = 0

    def record(self, page: Sequence[Message]) -> None:
        """Record messages that have just arrived."""
        now_ns = time.monotonic_ns()
        for message in page:
            self._record_message(message, now_ns)
        self._arrived.set()

    def _record_message(self, message: Message, now_ns: int) -> None:
        totals = self._totals
        totals.received += 1
        if len(message.data) < PAYLOAD_HEADER.size:
            return
        run, sender, sequence, planned_ns = PAYLOAD_HEADER.unpack_from(message.data)
        if run != self._plan.run:
            return
        if (sender, sequence) in self._received_sequences:
            totals.duplicates += 1
            return
        self._received_sequences.add((sender, sequence))
        if planned_ns >= self.start_ns + int(self._plan.warmup_s * 1e9):
            totals.received_measured += 1
            totals.end_to_end.add(now_ns - planned_ns)

    async def settle(self, timeout_s: float) -> None:
        """Wait for all acknowledged messages, or until none has arrived for ``timeout_s``."""
        # Reconciling is expensive, so wait until the counts match.
        while (
            len(self._received_sequences) < self._totals.acknowledged
            or self._reconcile_missing_messages()
        ):
            self._arrived.clear()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._arrived.wait()
            except TimeoutError:
                break
        self._reconcile_missing_messages()

    def _reconcile_missing_messages(self) -> int:
        """Remove received messages from the missing sets and return how many remain."""
        for sender, sequence in self._received_sequences:
            missing = self._totals.sequences.get(sender)
            if missing is not None:
                missing.discard(sequence)
        return self._totals.lost


class Receiver(DeliveryChecker):
    """A consumer that reads the topic directly."""

    def __init__(self, client: Client, plan: Plan, totals: Totals, from_: str) -> None:
        super().__init__(plan, totals)
        self._reader = client.read(plan.topic, from_=from_)

    async def start(self) -> None:
        """Resolve the start position, so that later publishes are received."""
        await self._reader.start()

    async def run(self) -> None:
        """Receive messages until cancelled."""
        async for page in self._reader.pages():
            self.record(page)


class Workers(DeliveryChecker):
    """Consumers that share a subscription, each with its own client."""

    def __init__(self, nodes: Sequence[str], plan: Plan, totals: Totals) -> None:
        super().__init__(plan, totals)
        self._nodes = nodes
        self._name = f"bench-{plan.run:x}"

    async def start(self) -> None:
        """Create the subscription, so that later publishes are received."""
        async with Client(self._nodes) as client:
            await client.subscriptions().put(
                self._name,
                topics=[self._plan.topic],
                order="none",
                max_in_flight=SUBSCRIPTION_IN_FLIGHT_MAX,
            )

    async def end(self) -> None:
        """Delete the subscription."""
        async with Client(self._nodes) as client:
            await client.subscriptions().delete(self._name)

    async def run(self) -> None:
        """Receive and acknowledge messages until cancelled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(self._plan.clients):
                group.create_task(self._consume_jobs())

    async def _consume_jobs(self) -> None:
        async with (
            Client(self._nodes) as client,
            client.subscription(self._name, outage_timeout_s=RECONNECT_S_MAX) as jobs,
        ):
            while True:
                page = await jobs.fetch(self._plan.batch)
                self.record(page)
                for message in page:
                    message.ack().add_done_callback(self._on_ack)

    def _on_ack(self, ack: asyncio.Future[bool | None]) -> None:
        if ack.exception() is not None or not ack.result():
            self._totals.errors += 1
