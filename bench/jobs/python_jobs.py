"""One measurement with a Python client: ``python_jobs.py SYSTEM-WORK [HANDLER_MS] PORT``.

It runs in the environment of the system under test, so it imports nothing from ``bench``.
"""

import itertools
import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

CONCURRENCY = 8
SLOW_JOBS_COUNT = 1_000
PAYLOAD = {"user": 12345, "action": "resize"}


class Meter:
    """Times ``count`` jobs after a tenth as many. ``tick`` is thread-safe."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.total = count + count // 10
        self.done = threading.Event()
        self._numbers = itertools.count(1)
        self._marks: list[tuple[float, float]] = []

    def tick(self) -> bool:
        """Count one job, and return True for the last."""
        number = next(self._numbers)
        if number in (self.total - self.count, self.total):
            self._marks.append((time.perf_counter(), time.process_time()))
        if number == self.total:
            self.done.set()
        return number == self.total

    def result(self) -> dict[str, float]:
        (began_s, began_cpu_s), (ended_s, ended_cpu_s) = self._marks
        return {
            "value": self.count / (ended_s - began_s),
            "client_cpu_us": (ended_cpu_s - began_cpu_s) / self.count * 1e6,
        }


def time_calls(enqueue: Callable[[], object]) -> Meter:
    meter = Meter(5_000)
    for _ in range(meter.total):
        enqueue()
        meter.tick()
    return meter


def sprawl_enqueue(port: int) -> Meter:
    from sprawl.client.sync import Client

    with Client(f"127.0.0.1:{port}") as client:
        client.subscriptions().put("jobs", topics=["jobs"])
        meter = time_calls(lambda: client.publish("jobs", json=PAYLOAD))
        assert client.subscriptions().get("jobs").backlog == meter.total
    return meter


def sprawl_worker(handler_ms: int, port: int) -> Meter:
    from sprawl.client.sync import Client, Outgoing

    meter = Meter(SLOW_JOBS_COUNT if handler_ms else 50_000)

    def handle(message: object) -> None:
        if handler_ms:
            time.sleep(handler_ms / 1000)
        if meter.tick():
            worker.stop()

    with Client(f"127.0.0.1:{port}") as client:
        client.publish_batch("jobs", [Outgoing(json=PAYLOAD)] * meter.total)
        worker = client.worker("jobs", handle, topics=["jobs"], concurrency=CONCURRENCY)
        worker.run()
        assert client.subscriptions().get("jobs").backlog == 0
    return meter


def dramatiq_actor(port: int, function: Callable[[object], None]) -> Any:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(host="127.0.0.1", port=port)
    return dramatiq.actor(function, actor_name="job", broker=broker)


def dramatiq_enqueue(port: int) -> Meter:
    actor = dramatiq_actor(port, lambda _: None)
    return time_calls(lambda: actor.send(PAYLOAD))


def dramatiq_worker(handler_ms: int, port: int) -> Meter:
    from dramatiq import Worker

    meter = Meter(SLOW_JOBS_COUNT if handler_ms else 8_000)

    def handle(payload: object) -> None:
        if handler_ms:
            time.sleep(handler_ms / 1000)
        meter.tick()

    actor = dramatiq_actor(port, handle)
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(actor.send, [PAYLOAD] * meter.total))
    actor.broker.emit_after("process_boot")
    worker = Worker(actor.broker, worker_threads=CONCURRENCY, worker_timeout=100)
    worker.start()
    meter.done.wait()
    worker.stop()
    return meter


PROGRAMS: dict[str, Callable[..., Meter]] = {
    "sprawl-enqueue": sprawl_enqueue,
    "sprawl-worker": sprawl_worker,
    "dramatiq-enqueue": dramatiq_enqueue,
    "dramatiq-worker": dramatiq_worker,
}

if __name__ == "__main__":
    print(json.dumps(PROGRAMS[sys.argv[1]](*map(int, sys.argv[2:])).result()))
