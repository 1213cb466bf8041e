"""Run three nodes with the traffic of a simulated shop, and print the console's URL.

The nodes listen on loopback only. Ctrl-C stops them and deletes their data.
"""

import argparse
import asyncio
import logging
import math
import random
import signal
import struct
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress

from sprawl.client import Client, LeasedMessage, Outgoing
from sprawl.errors import SprawlError
from sprawl.testing import Cluster

NODE_IDS = ("node-1", "node-2", "node-3")
CUSTOMERS = ("ada", "chen", "farah", "ingrid", "kofi", "mateo", "priya", "yuki")
TICK_S = 0.5
WAVE_PERIOD_S = 180


def order() -> Outgoing:
    customer = f"{random.choice(CUSTOMERS)}-{random.randrange(10)}"
    body = {
        "order_id": random.getrandbits(63),
        "customer": customer,
        "total": round(random.uniform(5, 400), 2),
        "items": [{"sku": f"SKU-{random.randrange(1000, 9999)}", "quantity": random.randint(1, 4)}],
    }
    return Outgoing(json=body, key=customer, headers={"region": random.choice(("eu", "us"))})


def page_view() -> Outgoing:
    path = random.choice(("/", "/search", "/cart", "/checkout"))
    return Outgoing(json={"path": path, "load_ms": random.randint(40, 900)})


def log_line() -> Outgoing:
    return Outgoing(data=f"INFO GET /products/{random.randrange(500)} 200")


def sensor_reading() -> Outgoing:
    data = struct.pack(">Hdf", 0xFFA5, time.time(), random.gauss(4, 0.5))
    return Outgoing(data=data, key=f"fridge-{random.randrange(6)}")


# Topic, partitions, mean messages per second, and message factory.
TRAFFIC = (
    ("orders.created", 3, 12, order),
    ("web.page-views", 6, 300, page_view),
    ("logs.api", 1, 80, log_line),
    ("warehouse.sensors", 2, 20, sensor_reading),
)


async def charge(message: LeasedMessage) -> None:
    """Produce a few retries and dead letters. Most of them succeed when they are redriven."""
    await asyncio.sleep(0.05)
    if random.random() < 0.02:
        await message.term(random.choice(("card declined", "unknown currency")))
    elif random.random() < 0.05:
        await message.nack(reason="payment provider timed out")


async def send_email(_: LeasedMessage) -> None:
    """Run slower than the peak order rate, so that the backlog rises and falls."""
    await asyncio.sleep(1)


async def count_view(_: LeasedMessage) -> None:
    """Acknowledge at once."""


async def publish(client: Client, topic: str, rate: int, make: Callable[[], Outgoing]) -> None:
    while True:
        wave = 1 + 0.4 * math.sin(time.time() * math.tau / WAVE_PERIOD_S)
        count = round(rate * TICK_S * wave * random.uniform(0.8, 1.2))
        try:
            await client.publish_batch(topic, [make() for _ in range(count)])
        except SprawlError as error:
            print(f"Publishing to {topic} failed: {error}", file=sys.stderr)
        await asyncio.sleep(TICK_S - time.monotonic() % TICK_S)


async def run_shop(urls: list[str]) -> None:
    async with Client(urls) as client, asyncio.TaskGroup() as tasks:
        for topic, partitions, rate, make in TRAFFIC:
            await client.topics().put(topic, partitions=partitions, retention_age_s=2 * 3600)
            tasks.create_task(publish(client, topic, rate, make))
        for worker in (
            client.worker("billing", charge, topics=["orders.created"], concurrency=16),
            client.worker("emails", send_email, topics=["orders.*"], concurrency=15),
            client.worker("analytics", count_view, topics=["web.>"], concurrency=200),
        ):
            tasks.create_task(worker.run(handle_signals=False))
        # A node forecasts its own load, so link to the one that receives the most messages.
        busiest = await client.topics().get("web.page-views")
        url = dict(zip(NODE_IDS, urls, strict=True)).get(busiest.partitions[0].leader, urls[0])
        print(f"\n  Console: {url}/console/\n  Nodes:   {' '.join(urls)}\n")
        print("Press Ctrl-C to stop the demo and delete its data.", flush=True)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    logging.basicConfig(level=logging.ERROR)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    print("Starting three nodes...", flush=True)
    with suppress(KeyboardInterrupt), tempfile.TemporaryDirectory(prefix="sprawl-demo-") as data:
        cluster = Cluster(data, enableAi=True, memoryToDiskAge=120)
        for node_id, node in zip(NODE_IDS, cluster.nodes, strict=True):
            node.settings["nodeId"] = node_id
        with cluster:
            asyncio.run(run_shop(cluster.urls))


if __name__ == "__main__":
    main()
