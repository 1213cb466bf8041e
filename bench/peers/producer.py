"""Benchmark a Python producer on one core: Sprawl's client, nats-py or the batch encoder.

``producer.py --system sprawl|nats|encoder --addr host:port --seconds S`` prints a JSON line with
``rate`` and ``total``. It sends 128-byte messages and waits for a flush after every 10,000. Timing
includes the last flush.
"""

import argparse
import asyncio
import json
import time
from collections.abc import Awaitable, Callable

import uvloop

PAYLOAD = b"x" * 128
FLUSH_EVERY = 10_000
YIELD_EVERY = 500
#: Records of one encoded batch: what the producer sends at 128 B and its default batch size.
ENCODER_BATCH = 500


async def repeat(
    seconds: float, publish: Callable[[], object], flush: Callable[[], Awaitable[object]]
) -> int:
    """Publish and flush for ``seconds``, and return the message count."""
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        for _ in range(FLUSH_EVERY // YIELD_EVERY):
            for _ in range(YIELD_EVERY):
                publish()
            await asyncio.sleep(0)
        await flush()
        count += FLUSH_EVERY
    return count


async def sprawl(addr: str, seconds: float) -> int:
    """Publish with Sprawl's batching producer."""
    from sprawl.client import Client

    async with Client([f"http://{addr}"]) as client, client.producer() as producer:
        return await repeat(seconds, lambda: producer.publish_nowait("t", PAYLOAD), producer.flush)


async def nats(addr: str, seconds: float) -> int:
    """nats-py; its ``publish`` is a coroutine that only queues."""
    import nats as client

    connection = await client.connect(f"nats://{addr}", pending_size=64 << 20)
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        for _ in range(FLUSH_EVERY):
            await connection.publish("t", PAYLOAD)
        await connection.flush()
        count += FLUSH_EVERY
    await connection.close()
    return count


async def encoder(_addr: str, seconds: float) -> int:
    """Encode batches without sending them."""
    from sprawl._native import encode_batch

    records = [(None, PAYLOAD, None, 1_795_437_296_789)] * ENCODER_BATCH
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        for _ in range(20):
            encode_batch(records)
        count += 20 * ENCODER_BATCH
    return count


SYSTEMS = {"sprawl": sprawl, "nats": nats, "encoder": encoder}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=SYSTEMS, required=True)
    parser.add_argument("--addr", default="")
    parser.add_argument("--seconds", type=float, default=2.0)
    options = parser.parse_args()
    began = time.perf_counter()
    count = uvloop.run(SYSTEMS[options.system](options.addr, options.seconds))
    passed = time.perf_counter() - began
    print(json.dumps({"rate": count / passed, "total": count, "seconds": passed}))


if __name__ == "__main__":
    main()
