"""Work queues that use the official clients' producers and workers.

Of every hundred jobs, ten are delayed, ten fail once, and one always fails. That one counts as
delivered when its dead letter is read. ``jobs.mjs`` runs the same queue in JavaScript.
"""

import asyncio
import json
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.peers.measure import Invalid
from bench.soak.ledger import Ledger
from sprawl.client import Client, LeasedMessage, Producer

JOBS_PER_REQUEST = 100
DELAY_S = 20
# A failover can cost a job an attempt.
ATTEMPTS_MAX = 5
TOPICS = ("jobs", "jobs.dead", "js-jobs", "js-jobs.dead")


class JobQueue:
    """The queue of the Python client."""

    def __init__(self, client: Client, producer: Producer, errors: Counter[str]) -> None:
        self.ledger = Ledger("jobs", 128)
        self.outcomes: Counter[str] = Counter()
        self._client = client
        self._producer = producer
        self._errors = errors

    async def publish(self, due_s: float) -> None:
        """Publish the next jobs, and wait for their receipts."""
        numbers, payloads = self.ledger.allocate(JOBS_PER_REQUEST, due_s)
        deliveries = [
            await self._producer.publish(
                self.ledger.topic, data, delay_s=DELAY_S if _is_delayed(number) else None
            )
            for number, data in zip(numbers, payloads, strict=True)
        ]
        for delivery in deliveries:
            await delivery
        self.ledger.acknowledge(numbers)

    async def work(self) -> None:
        """Run a worker until cancelled."""
        topic = self.ledger.topic
        worker = self._client.worker(
            topic,
            self._handle,
            topics=[topic],
            concurrency=JOBS_PER_REQUEST,
            max_attempts=ATTEMPTS_MAX,
            retry=[1, 2],
        )
        await worker.run(handle_signals=False)

    async def read_dead_letters(self) -> None:
        """Follow the dead-letter topic until cancelled."""
        async for letter in self._client.read(f"{self.ledger.topic}.dead"):
            if _always_fails(number := self.ledger.number_of(letter.data)):
                self.ledger.delivered[number] = 1
                self.outcomes["dead-lettered"] += 1
            else:
                self._errors["a valid job was dead-lettered"] += 1

    async def _handle(self, job: LeasedMessage) -> None:
        number = self.ledger.number_of(job.data)
        if _always_fails(number) or (number % 10 == 1 and job.attempt == 1):
            self.outcomes["nacked"] += 1
            job.nack()
            return
        if _is_delayed(number):
            self.outcomes["delayed"] += 1
            if time.monotonic() < self.ledger.sent_s[number] + DELAY_S:
                self._errors["a delayed job was early"] += 1
        self.ledger.delivered[number] = 1


async def run_javascript(
    urls: list[str], seconds: float, drain_s: float, load: float
) -> dict[str, Any]:
    """Run the JavaScript queue. Return the number of jobs sent, and the faults by kind."""
    plan = {
        "urls": urls,
        "seconds": seconds,
        "drainS": drain_s,
        "delayS": DELAY_S,
        "attemptsMax": ATTEMPTS_MAX,
        "load": load,
    }
    process = await asyncio.create_subprocess_exec(
        "node", Path(__file__).with_suffix(".mjs"), json.dumps(plan), stdout=asyncio.subprocess.PIPE
    )
    try:
        output, _ = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        raise Invalid(f"the JavaScript queue exited with status {process.returncode}")
    return dict(json.loads(output))


def _is_delayed(number: int) -> bool:
    return number % 10 == 2


def _always_fails(number: int) -> bool:
    return number % 100 == 0
