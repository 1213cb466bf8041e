"""Publish at a high rate with a batching producer.

python examples/fast_producer.py --count 1000000
"""

import argparse
import asyncio
import os
import time

from sprawl.client import Client


async def produce(url: str, count: int) -> None:
    """Publish ``count`` readings and print the acknowledged rate."""
    started_s = time.perf_counter()
    # Leaving the block waits for every acknowledgement, and raises if a message failed.
    async with Client(url) as client, client.producer() as producer:
        for number in range(count):
            # This buffers the message. It waits only while max_in_flight messages are pending.
            await producer.publish("readings", b"%d" % number, key=b"sensor-%d" % (number % 100))
    elapsed_s = time.perf_counter() - started_s
    print(f"published {count:,} messages in {elapsed_s:.2f} s ({count / elapsed_s:,.0f}/s)")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Publish numbered sensor readings.")
    parser.add_argument("--count", type=int, default=1_000_000)
    url = os.environ.get("SPRAWL_URL", "http://localhost:8080")
    asyncio.run(produce(url, parser.parse_args().count))
