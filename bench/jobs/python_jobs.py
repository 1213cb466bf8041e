"""One measurement with a Python client: ``python_jobs.py SYSTEM-WORK [HANDLER] PORT``.

It runs in the environment of the system under test, so it imports nothing from ``bench``.
"""

import itertools
import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

CONCURRENCY = 8
PAYLOAD = {"user": 12345, "action": "resize"}
ORDER_LINES = [{"sku": f"item-{n}", "count": n % 7, "price": n * 0.25} for n in range(500)]


class Handler(NamedTuple):
    """The work of one job, and the number of jobs to time on each system."""

    work: Callable[[], object]
    sprawl_count: int
    dramatiq_count: int


def render_invoice() -> str:
    """Encode, decode and format 500 order lines, holding the GIL throughout."""
    lines = json.loads(json.dumps(ORDER_LINES))
    return "\n".join(f"{line['sku']:12}{line['count'] * line['price']:10.2f}" for line in lines)


HANDLERS = {
    "empty": Handler(lambda: None, 50_000, 8_000),
    "cpu": Handler(render_invoice, 4_000, 4_000),
    "sleep": Handler(partial(time.sleep, 0.02), 1_000, 1_000),
}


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


def sprawl_worker(handler: Handler, port: int) -> Meter:
    from sprawl.client.sync import Client, Outgoing

    meter = Meter(handler.sprawl_count)

    def handle(message: object) -> None:
        handler.work()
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


def dramatiq_worker(handler: Handler, port: int) -> Meter:
    from dramatiq import Worker

    meter = Meter(handler.dramatiq_count)

    def handle(payload: object) -> None:
        handler.work()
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


def time_handler(handler: Handler) -> float:
    """Return the CPU time of a handler without a worker, in microseconds."""
    calls, began_s = 50, time.process_time()
    for _ in range(calls):
        handler.work()
    return (time.process_time() - began_s) / calls * 1e6


def main(program: str, *arguments: str) -> None:
    *names, port = arguments
    handlers = [HANDLERS[name] for name in names]
    result = PROGRAMS[program](*handlers, int(port)).result()
    if names == ["cpu"]:
        result["handler_cpu_us"] = time_handler(*handlers)
    print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
