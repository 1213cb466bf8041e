"""``python -m bench.encryption``: compare encrypted and plain 1 KiB batches from Python.

One node with default durability runs on one core and the client on another. Rounds alternate
between the two clients, for both ``publish_batch`` and the producer. The target ratio is 0.5.
"""

import argparse
import asyncio
import os
import tempfile
import time
from pathlib import Path
from statistics import median

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from bench.nodes import node
from bench.peers.process import on_core
from sprawl.client import Client
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem

BATCH = [os.urandom(1024) for _ in range(1000)]


async def publish_batch(client: Client, batches: int) -> None:
    for _ in range(batches):
        await client.publish_batch("t", BATCH)


async def producer(client: Client, batches: int) -> None:
    """Use ``publish_nowait``, the fastest API, where encryption has the highest relative cost."""
    left = batches * len(BATCH)
    async with client.producer(max_in_flight=10_000) as sender:
        while left:
            payloads = BATCH[: min(left, await sender.ready())]
            for payload in payloads:
                sender.publish_nowait("t", payload)
            left -= len(payloads)


async def compare(url: str, rounds: int, batches: int) -> None:
    """Print the median rates and their ratio for each API."""
    encryption = Encryption(recipients=to_pem(X25519PrivateKey.generate().public_key()))
    async with Client(url) as plain, Client(url, encryption=encryption) as encrypted:
        for workload in (publish_batch, producer):
            rates: dict[Client, list[float]] = {plain: [], encrypted: []}
            for number in range(rounds):
                for client in (encrypted, plain) if number % 2 else (plain, encrypted):
                    await workload(client, 1)
                    started_s = time.perf_counter()
                    await workload(client, batches)
                    rates[client].append(batches * len(BATCH) / (time.perf_counter() - started_s))
            plain_rate, encrypted_rate = median(rates[plain]), median(rates[encrypted])
            print(
                f"{workload.__name__}: plain {plain_rate:,.0f}/s, "
                f"encrypted {encrypted_rate:,.0f}/s, ratio {encrypted_rate / plain_rate:.2f}"
            )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.encryption", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--batches", type=int, default=50, help="thousands of messages per round")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="sprawl-bench-") as folder,
        node(Path(folder)) as (_, port),
        on_core(1),
    ):
        asyncio.run(compare(f"http://127.0.0.1:{port}", options.rounds, options.batches))


if __name__ == "__main__":
    main()
