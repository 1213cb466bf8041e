"""Measure how a key whose handler always fails affects the other 99 keys of a work queue.

``keys.py --addr host:port --seconds S [--poisoned]`` prints a JSON line with ``total``, ``rate``
and latency, excluding that key. The loop is open: latency is measured from each message's scheduled
time. Both variants publish the same messages.
"""

import argparse
import asyncio
import json
import time

import uvloop

from sprawl.client import Client

RATE = 1_000
KEYS = 100
#: The first half second is not measured.
WARMUP_S = 0.5
PAYLOAD = b"%019d" + b"x" * 109


async def publish(client: Client, count: int) -> None:
    """Message ``n`` is due at start + n / rate."""
    start = time.perf_counter_ns()
    async with client.producer(linger_ms=0) as producer:
        for number in range(count):
            due_ns = start + number * 1_000_000_000 // RATE
            if (early_ns := due_ns - time.perf_counter_ns()) > 0:
                await asyncio.sleep(early_ns / 1e9)
            producer.publish_nowait("t", PAYLOAD % due_ns, key=b"%d" % (number % KEYS))


async def run(addr: str, seconds: float, *, is_poisoned: bool) -> dict[str, float]:
    """Publish and consume the messages, and return the measurements."""
    took_us: list[float] = []
    count = int((WARMUP_S + seconds) * RATE) // KEYS * KEYS
    async with Client([f"http://{addr}"]) as client:
        begin_ns = time.perf_counter_ns() + int(WARMUP_S * 1e9)
        async with (
            client.subscription("work", topics=["t"], retry=[0.05]) as jobs,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(publish(client, count))
            left = count - count // KEYS
            async for message in jobs:
                if message.key == b"0":
                    message.nack() if is_poisoned else message.ack()
                    continue
                due_ns = int(message.data[:19])
                if due_ns >= begin_ns:
                    took_us.append((time.perf_counter_ns() - due_ns) / 1e3)
                message.ack()
                left -= 1
                if not left:
                    break
    took_us.sort()
    at = {"p50_us": 0.5, "p90_us": 0.9, "p99_us": 0.99, "max_us": 1.0}
    figures = {name: took_us[int(share * (len(took_us) - 1))] for name, share in at.items()}
    return {"total": len(took_us), "rate": len(took_us) / seconds, **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--addr", required=True)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--poisoned", action="store_true")
    options = parser.parse_args()
    found = uvloop.run(run(options.addr, options.seconds, is_poisoned=options.poisoned))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
