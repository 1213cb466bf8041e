"""A topic and its subscription on a new node, with a client that verifies every delivery."""

import http.client
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import islice, repeat
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.nodes import node
from bench.peers.measure import Invalid
from bench.peers.process import Server
from bench.queues.workload import NUMBER_DIGITS, STALL_S, Job, Workload, payload_of

BATCH_SIZE: Final = 2_000
_SUBSCRIPTION: Final = "/v1/subscriptions/jobs"
_MESSAGES: Final = "/v1/topics/jobs/messages"
_BATCH_TYPE: Final = "application/vnd.sprawl.messages+json"
_REQUEST_TIMEOUT_S: Final = 60
_PULL_BYTES: Final = 4 << 20
_IDLE_CHECK_S: Final = 0.25
_IDLE_CHECKS_MAX: Final = 120


class Delivery(msgspec.Struct, gc=False):
    """A leased job."""

    payload: str
    ack_id: str

    @property
    def number(self) -> int:
        return int(self.payload[:NUMBER_DIGITS])


class _Response(msgspec.Struct):
    messages: list[Delivery] = []
    results: list[str] = []


_RESPONSE: Final = msgspec.json.Decoder(_Response)


@dataclass
class Usage:
    """The totals of one or more drains."""

    pull_sizes: list[int] = field(default_factory=list)
    elapsed_s: float = 0
    cpu_s: float = 0

    @property
    def jobs_per_s(self) -> float:
        return sum(self.pull_sizes) / self.elapsed_s

    @property
    def cpu_us_each(self) -> float:
        return self.cpu_s / sum(self.pull_sizes) * 1e6

    def compared_with(self, base: Usage) -> dict[str, float]:
        """Return the rates and CPU times of both, and their ratios."""
        if not base.cpu_s:
            raise Invalid("the run was too short to measure CPU time; use a larger --scale")
        return {
            "rate_ratio": self.jobs_per_s / base.jobs_per_s,
            "cpu_ratio": self.cpu_us_each / base.cpu_us_each,
            "jobs_per_s": self.jobs_per_s,
            "base_jobs_per_s": base.jobs_per_s,
            "cpu_us_each": self.cpu_us_each,
            "base_cpu_us_each": base.cpu_us_each,
        }


class Queue:
    """One thread may publish while another consumes. Every failure raises ``Invalid``."""

    def __init__(self, server: Server, port: int, workload: Workload) -> None:
        self.server = server
        self.usage = Usage()
        self._workload = workload
        self._producer, self._consumer = (
            http.client.HTTPConnection("127.0.0.1", port, timeout=_REQUEST_TIMEOUT_S)
            for _ in range(2)
        )
        self._arrived = bytearray()
        """One flag for each published job."""

    def close(self) -> None:
        self._producer.close()
        self._consumer.close()

    def subscribe(self, **options: object) -> None:
        """Create the subscription."""
        body = {"topics": ["jobs"], "from": "earliest", **options}
        _request(self._consumer, "PUT", _SUBSCRIPTION, body)

    def describe(self) -> Any:
        """Return the subscription's statistics."""
        return msgspec.json.decode(_request(self._consumer, "GET", _SUBSCRIPTION))

    def cpu_s(self) -> float:
        """Return the CPU time that the node has used."""
        used = self.server.cpu()
        return used.user_s + used.system_s

    def publish(
        self, keys: Iterable[str | None], size_bytes: int, delays_s: Iterable[float] | None = None
    ) -> None:
        """Publish one job for each key. Jobs are numbered from 0 in publish order."""
        pending = zip(keys, repeat(None) if delays_s is None else delays_s, strict=False)
        while batch := list(islice(pending, BATCH_SIZE)):
            jobs = [
                Job(payload_of(number, size_bytes), key, delay_s)
                for number, (key, delay_s) in enumerate(batch, len(self._arrived))
            ]
            self._arrived.extend(bytes(len(jobs)))
            _request(self._producer, "POST", _MESSAGES, {"messages": jobs}, _BATCH_TYPE)

    def wait_until_idle(self) -> None:
        """Wait for the indexing that follows a publish, so that it is not counted as delivery."""
        for _ in range(_IDLE_CHECKS_MAX):
            before_s = self.cpu_s()
            time.sleep(_IDLE_CHECK_S)
            if self.cpu_s() - before_s < _IDLE_CHECK_S / 10:
                return

    def pull(
        self, count: int, acks: Sequence[Delivery] = (), stall_s: float = STALL_S
    ) -> list[Delivery]:
        """Acknowledge ``acks``, and wait up to ``stall_s`` for between 1 and ``count`` jobs."""
        stalled_at_s = time.monotonic() + stall_s
        while not (jobs := self._send("pull", acks, max=count, max_bytes=_PULL_BYTES, wait_s=1)):
            acks = ()
            if time.monotonic() > stalled_at_s:
                raise Invalid(f"stalled: no job arrived for {stall_s:g} s; {self._progress()}")
        return jobs

    def settle(self, verb: str, jobs: Sequence[Delivery], **options: object) -> None:
        """Send an ``ack`` or a ``nack``."""
        if jobs:
            self._send(verb, jobs, **options)

    def consume(
        self, count: int, pull_sizes: Iterable[int] = (), stall_s: float = STALL_S
    ) -> Iterator[list[Delivery]]:
        """Yield the pulls of ``count`` jobs, and acknowledge them.

        The first pulls request ``pull_sizes`` jobs, and the rest the workload's pull size.
        """
        limit_s = self._workload.time_limit_s
        deadline_s = time.monotonic() + limit_s
        sizes = iter(pull_sizes)
        jobs: list[Delivery] = []
        while count:
            if time.monotonic() > deadline_s:
                raise Invalid(f"not finished within {limit_s:g} s; {self._progress()}")
            jobs = self.pull(min(count, next(sizes, self._workload.pull_size)), jobs, stall_s)
            count -= len(jobs)
            yield jobs
        self.settle("ack", jobs)

    def drain(self, count: int, pull_sizes: Iterable[int] = ()) -> None:
        """Consume ``count`` jobs, and add the cost to ``usage``."""
        before_s, began_s = self.cpu_s(), time.perf_counter()
        self.usage.pull_sizes += map(len, self.consume(count, pull_sizes))
        self.usage.elapsed_s += time.perf_counter() - began_s
        self.usage.cpu_s += self.cpu_s() - before_s

    def verify(self, waiting: int = 0) -> None:
        """Check that every job has arrived, and that only ``waiting`` jobs are unsettled."""
        self._send("pull", ())
        if 0 in self._arrived or self.describe()["backlog"] != waiting:
            raise Invalid(f"expected all jobs and a backlog of {waiting:,}; {self._progress()}")

    def _send(self, verb: str, settled: Sequence[Delivery], **body: object) -> list[Delivery]:
        if settled:
            body["ack_ids"] = [job.ack_id for job in settled]
        data = _request(self._consumer, "POST", f"{_SUBSCRIPTION}:{verb}", body)
        response = _RESPONSE.decode(data)
        if response.results.count("ok") != len(settled):
            raise Invalid(f"{verb} returned the results {sorted(set(response.results))}")
        for job in response.messages:
            number = job.number
            if self._arrived[number]:
                raise Invalid(f"job {number:,} arrived twice; {self._progress()}")
            self._arrived[number] = 1
        return response.messages

    def _progress(self) -> str:
        stats = self.describe()
        names = ("backlog", "in_flight", "waiting", "delayed", "held", "lost")
        counts = ", ".join(f"{name} {stats[name]:,}" for name in names)
        return f"{self._arrived.count(1):,} of {len(self._arrived):,} jobs arrived ({counts})"


def _request(
    connection: http.client.HTTPConnection,
    method: str,
    path: str,
    body: object = None,
    content_type: str = "application/json",
) -> bytes:
    content = None if body is None else msgspec.json.encode(body)
    try:
        connection.request(method, path, content, {"Content-Type": content_type})
        response = connection.getresponse()
        data = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Invalid(f"{method} {path} failed: {error!r}") from error
    if response.status not in {200, 201}:
        raise Invalid(f"{method} {path} returned {response.status}: {data[:300].decode()}")
    return data


@contextmanager
def open_queue(
    folder: Path, workload: Workload, memory_bytes: int | None = None, **options: object
) -> Iterator[Queue]:
    """Start a node in the new directory ``folder``, and create a subscription with ``options``."""
    folder.mkdir()
    with (
        node(folder, memory_bytes or workload.memory_bytes) as (server, port),
        closing(Queue(server, port, workload)) as queue,
    ):
        queue.subscribe(**options)
        yield queue
