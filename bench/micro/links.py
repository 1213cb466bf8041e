"""``python -m bench.micro.links``: benchmark peer RPC between two processes on loopback.

64 callers exchange 200-byte bodies. Prints calls/s, one-way messages/s, each side's CPU time, and
Raft channel latency during bulk transfer.
"""

import asyncio
import multiprocessing
import random
import socket
import sys
import time
from multiprocessing.connection import Connection

import uvloop

from sprawl.cluster.links import Channel, Identity, Links
from sprawl.errors import Unavailable
from sprawl.security import KeyRing

CALLERS = 64
BODY = b"x" * 200
BULK = bytes(256 * 1024)
SECONDS = 3.0


def links(name: str, port: int, up: asyncio.Event | None = None) -> Links:
    """Create a node's peer links with the benchmark secret."""

    def spawn(task: str, work: object) -> asyncio.Task[None]:
        return asyncio.get_running_loop().create_task(work, name=task)  # type: ignore[arg-type]

    identity = Identity(name, 1, ("127.0.0.1", port), "bench")
    return Links(
        identity,
        KeyRing([b"bench"]),
        spawn=spawn,
        rng=random.Random(1),
        on_up=lambda _: up.set() if up else None,
    )


async def run_server(pipe: Connection) -> None:
    """Run the server, reporting its message count and CPU time over ``pipe`` on request."""
    taken = [0]

    def take(_: str, __: bytes) -> None:
        taken[0] += 1

    with socket.create_server(("127.0.0.1", 0)) as bound:
        node = links("server", bound.getsockname()[1])
        node.on_request(Channel.FORWARD, lambda _, body: body)
        node.on_message(Channel.FORWARD, take)
        node.on_message(Channel.REPLICATION, take)
        node.on_request(Channel.RAFT, lambda _, body: body)
        node.on_request(Channel.REPLICATION, lambda _, body: body)
        await node.start([bound])
        pipe.send(bound.getsockname()[1])
        while await asyncio.to_thread(pipe.recv):
            pipe.send((taken[0], time.process_time()))
        await node.stop()


async def run_client(pipe: Connection) -> None:
    """Run the client and print the measurements."""
    node = links("client", 1, up := asyncio.Event())
    node.connect("server", ("127.0.0.1", pipe.recv()))
    await up.wait()

    def clocks() -> tuple[int, float, float, float]:
        pipe.send(True)
        taken, there = pipe.recv()
        return taken, time.perf_counter(), time.process_time(), there

    async def caller(end: float) -> int:
        count = 0
        while time.perf_counter() < end:
            await node.call("server", Channel.FORWARD, BODY, 5.0)
            count += 1
        return count

    async def drained(channel: Channel) -> None:
        """Wait until the server has processed every message on the channel."""
        while True:
            try:
                await node.call("server", channel, BODY, 5.0)
            except Unavailable:
                await asyncio.sleep(0.001)
            else:
                return

    before = clocks()
    end = before[1] + SECONDS
    count = sum(await asyncio.gather(*(caller(end) for _ in range(CALLERS))))
    report(f"calls, {CALLERS} callers", count, before, clocks())

    before = clocks()
    end = before[1] + SECONDS
    while time.perf_counter() < end:
        for _ in range(CALLERS):
            node.send("server", Channel.FORWARD, BODY)
        await asyncio.sleep(0)
    await drained(Channel.FORWARD)
    after = clocks()
    report(f"messages, {CALLERS} a tick", after[0] - before[0], before, after)

    waits: list[float] = []

    async def voter(end: float) -> None:
        while time.perf_counter() < end:
            sent_at = time.perf_counter()
            await node.call("server", Channel.RAFT, BODY, 5.0)
            waits.append(time.perf_counter() - sent_at)
            await asyncio.sleep(0.005)

    before = clocks()
    end = before[1] + SECONDS
    vote = asyncio.create_task(voter(end))
    while time.perf_counter() < end:
        while node.send("server", Channel.REPLICATION, BULK):
            pass
        await asyncio.sleep(0)
    await vote
    await drained(Channel.REPLICATION)
    after = clocks()
    report("messages of 256 KiB", after[0] - before[0], before, after)
    waits.sort()
    middle, late = waits[len(waits) // 2], waits[len(waits) * 99 // 100]
    print(f"concurrent Raft calls: p50 {middle * 1e3:.1f} ms, p99 {late * 1e3:.1f} ms")
    pipe.send(False)
    await node.stop()


def report(
    name: str,
    count: int,
    before: tuple[int, float, float, float],
    after: tuple[int, float, float, float],
) -> None:
    """Print the rate and each side's CPU time per operation."""
    _, seconds, here, there = (b - a for a, b in zip(before, after, strict=True))
    print(
        f"{name}: {count / seconds:,.0f}/s, {here / count * 1e6:.1f} µs of CPU on the sender, "
        f"{there / count * 1e6:.1f} µs on the receiver"
    )


def main() -> None:
    """Start the server process and run the client."""
    ours, theirs = multiprocessing.get_context("spawn").Pipe()
    process = multiprocessing.get_context("spawn").Process(target=serve, args=(theirs,))
    process.start()
    uvloop.run(run_client(ours))
    process.join()


def serve(pipe: Connection) -> None:
    """Run the server process's event loop."""
    uvloop.run(run_server(pipe))


if __name__ == "__main__":
    sys.exit(main())
